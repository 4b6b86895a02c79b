"""Commands import only what they use, and a node imports everything before it serves."""

import sys

import pytest

from tests.support.commands import output_of

pytestmark = pytest.mark.system


def test_status_loads_no_tables_and_no_yaml_before_it_needs_them() -> None:
    script = "import sys, app.cli; app.cli.main.get_command(None, 'status'); print(*sys.modules)"
    assert {"rich", "yaml", "app.content.reference"}.isdisjoint(output_of([sys.executable, "-c", script]).split())


def test_no_request_waits_for_a_lazy_import() -> None:
    """A module that a node shares with the commands may be lazy only about what the node has loaded anyway."""
    script = """if True:
        import sys
        lazy = set()
        def note(importer, imported, _names):
            if importer.startswith(("app.", "peerd_gossip.")):
                lazy.add(imported)
            return True
        sys.set_lazy_imports_filter(note)
        import app.main
        assert lazy
        print(*lazy - sys.modules.keys())
    """
    assert output_of([sys.executable, "-c", script]).split() == []

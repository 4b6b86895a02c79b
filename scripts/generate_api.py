#!/usr/bin/env python3
"""Generate app/api/ from openapi/peerd.yaml.

    python scripts/generate_api.py           update the files
    python scripts/generate_api.py --check   change nothing; print the differences and exit with 1 if there are any

This runs fastapi-code-generator with the templates in openapi/templates/ and the routes of generate_api_routes.py. Then
it adds docstrings to the models, modernises and formats the code, and writes the description as JSON, which nodes
serve.
"""

import argparse
import difflib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import yaml

ROOT = Path(__file__).resolve().parent.parent
DESCRIPTION = ROOT / "openapi" / "peerd.yaml"
TEMPLATES = ROOT / "openapi" / "templates"
VISITOR = ROOT / "scripts" / "generate_api_routes.py"
OUTPUT = ROOT / "app" / "api"

GENERATOR_OPTIONS = (
    f"--input={DESCRIPTION}",
    f"--template-dir={TEMPLATES}",
    f"--custom-visitor={VISITOR}",
    "--generate-routers",
    "--disable-timestamp",
    "--no-allow-remote-refs",
    "--python-version=3.15",
    "--enum-field-as-literal=all",
    "--use-annotated",
    "--enable-faux-immutability",
    "--strict-nullable",
)
# Independent of the project's settings, which exclude app/api/ and may change.
RUFF_OPTIONS = ("--isolated", "--no-cache", "--quiet", "--target-version=py315", "--line-length=120")
RUFF_RULES = (
    "--fix-only",
    "--select=F401,I,UP",
    "--config=lint.isort.known-first-party = ['app']",
    "--config=lint.isort.split-on-trailing-comma = false",
)


def main() -> int:
    """Generate into a temporary folder, then compare it with app/api/ or copy it there."""
    parser = argparse.ArgumentParser(description="Generate app/api/ from openapi/peerd.yaml.")
    parser.add_argument("--check", action="store_true", help="change nothing; exit with 1 if app/api/ is out of date")
    only_check = parser.parse_args().check
    with tempfile.TemporaryDirectory() as folder:
        generate(Path(folder))
        differences = compare(OUTPUT, Path(folder))
        if not differences:
            return 0
        if only_check:
            sys.stdout.writelines(differences)
            print("app/api/ is out of date with openapi/; run: make generate", file=sys.stderr)
            return 1
        replace(OUTPUT, Path(folder))
    return 0


def generate(folder: Path) -> None:
    """Write all files of app/api/ to `folder`. The output is reproducible."""
    document = yaml.safe_load(DESCRIPTION.read_text())
    run("fastapi_code_generator", *GENERATOR_OPTIONS, f"--output={folder}")
    (folder / "all_routers.py").rename(folder / "routers" / "__init__.py")
    models = folder / "models.py"
    models.write_text(built_at_first_use(with_docstrings(models.read_text(), document["components"]["schemas"])))
    format_python(folder)
    (folder / "openapi.json").write_text(json.dumps(document, indent=1, ensure_ascii=False) + "\n")


def with_docstrings(code: str, schemas: dict[str, Any]) -> str:
    """Add the description of each schema as the docstring of its class. The generator has no option for this."""

    def with_docstring(match: re.Match[str]) -> str:
        if match[1] not in schemas:
            raise SystemExit(f"the model {match[1]} has no schema of this name; add one to components/schemas")
        return f'{match[0]}\n    """{schemas[match[1]]["description"]}"""\n'

    module, _, classes = code.partition("\nclass ")
    module = module.replace("\nfrom ", '\n"""The documents of the API."""\n\nfrom ', 1)
    return module + re.sub(r"^class (\w+)\(.*\):$", with_docstring, "\nclass " + classes, flags=re.MULTILINE)


def built_at_first_use(code: str) -> str:
    """Let pydantic build the validator of each model when it is needed. A node's start needs none of them.

    Request bodies, which have a rule for `extra` fields, are left out. pydantic warns when it builds them for FastAPI,
    and that silences the warning only while it creates the route.
    """
    return code.replace("ConfigDict(frozen=True)", "ConfigDict(frozen=True, defer_build=True)")


def format_python(folder: Path) -> None:
    """Sort imports, modernise type annotations and format the code."""
    run("ruff", "check", *RUFF_OPTIONS, *RUFF_RULES, str(folder))
    run("ruff", "format", *RUFF_OPTIONS, "--config=format.skip-magic-trailing-comma = true", str(folder))


def run(module: str, *arguments: str) -> None:
    """Run a tool from this Python environment."""
    # The generator always warns that a later release will use another formatter.
    environment = os.environ | {"PYTHONWARNINGS": "ignore::FutureWarning"}
    subprocess.run([sys.executable, "-m", module, *arguments], cwd=ROOT, check=True, env=environment)


def compare(committed: Path, generated: Path) -> list[str]:
    """The lines of a unified diff; none if both folders have the same files."""
    lines: list[str] = []
    for name in sorted(files(committed) | files(generated)):
        before, after = (
            path.read_text().splitlines(keepends=True) if path.is_file() else []
            for path in (committed / name, generated / name)
        )
        lines += difflib.unified_diff(before, after, f"app/api/{name} (committed)", f"app/api/{name} (generated)")
    return lines


def replace(committed: Path, generated: Path) -> None:
    """Make `committed` an exact copy of `generated`."""
    for name in files(committed) - files(generated):
        (committed / name).unlink()
    for name in files(generated):
        (committed / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(generated / name, committed / name)


def files(folder: Path) -> set[str]:
    """Paths of all files in `folder`, without Python's caches."""
    return {
        path.relative_to(folder).as_posix()
        for path in folder.rglob("*")
        if path.is_file() and "__pycache__" not in path.parts
    }


if __name__ == "__main__":
    sys.exit(main())

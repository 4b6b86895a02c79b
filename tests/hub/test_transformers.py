"""transformers loads a real model through a node, with only HF_ENDPOINT set.

`make soak` installs the required packages.
"""

import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.hub.conftest import REAL_MODEL, TOKEN, preheated_without_hub
from tests.support.hub_client import Client
from tests.support.needs import installed

pytestmark = pytest.mark.system

PACKAGES = Path(sys.prefix) / "transformers"
PROGRAM = """
import json, sys, torch
from transformers import AutoModel, AutoTokenizer
tokenizer, model = AutoTokenizer.from_pretrained(sys.argv[1]), AutoModel.from_pretrained(sys.argv[1])
with torch.no_grad():
    texts = tokenizer(["A cat sat on the mat.", "A kitten was sitting on a rug.", "Rates rose by a point."], padding=True, return_tensors="pt")
    one, like, unlike = model(**texts).last_hidden_state.mean(1)
cosine = torch.nn.functional.cosine_similarity
print(json.dumps([cosine(one, like, 0).item(), cosine(one, unlike, 0).item()]))
"""


def load(client: Client) -> tuple[float, float]:
    """The similarity of the first two texts, and of the first and the last."""
    environment = client.environment | {"PYTHONPATH": str(PACKAGES)}
    run = subprocess.run(
        [installed("python3-with-torch", "python3-torch"), "-c", PROGRAM, REAL_MODEL],
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert run.returncode == 0, run.stderr
    similar, different = json.loads(run.stdout.splitlines()[-1])
    return similar, different


@pytest.mark.skipif(not PACKAGES.exists(), reason="`make soak` installs transformers")
@pytest.mark.parametrize("token", [None, TOKEN], ids=["public", "gated"])
def test_preheated_model_loads_without_hub(
    client: Callable[..., Client], real_model: dict[str, bytes], tmp_path: Path, token: str | None
) -> None:
    with preheated_without_hub(tmp_path, {REAL_MODEL: (real_model, token)}) as node:
        similar, different = load(client(node, token))
        assert similar > 0.4 > different
        if token is not None:
            with pytest.raises(AssertionError, match="OSError"):
                load(client(node))

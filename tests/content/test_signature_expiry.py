"""The expiry of a signed URL is read for each known scheme, and no query string makes that fail."""

import base64
import json
import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from app.content.signature_expiry import expires_at

END = 1893456000  # 2030-01-01T00:00:00Z


def policy(**conditions: object) -> str:
    document = json.dumps({"Statement": [{"Resource": "https://cdn.test/*?>>>???", "Condition": conditions}]})
    return base64.b64encode(document.encode()).decode().translate(str.maketrans("+=/", "-_~"))


CUSTOM = policy(DateGreaterThan={"AWS:EpochTime": 1}, DateLessThan={"AWS:EpochTime": END})
QUERIES = {
    "Azure": "sv=2024-11-04&st=2020-01-01&se=2030-01-01T00%3A00%3A00Z&sig=s",
    "Azure, a date": "sv=2024-11-04&se=2030-01-01&sig=s",
    "Azure, minutes": "sv=2024-11-04&se=2030-01-01T00:00Z&sig=s",
    "Azure, a fraction and a zone": "sv=2024-11-04&se=2030-01-01T01:00:00.0000000%2B01:00&sig=s",
    "Azure, a key that ends first": "sv=2024-11-04&se=2031-01-01&ske=2030-01-01&sig=s",
    "S3": "X-Amz-Date=20291231T235900Z&X-Amz-Expires=60&X-Amz-Signature=s",
    "S3, version 2": f"AWSAccessKeyId=a&Expires={END}&Signature=s",
    "Google": "x-goog-date=20291231T230000Z&x-goog-expires=3600&x-goog-signature=s",
    "Google Cloud CDN": f"Expires={END}&KeyName=k&Signature=s",
    "CloudFront": f"Expires={END}&Signature=s&Key-Pair-Id=k",
    "CloudFront, custom policy": f"Policy={CUSTOM}&Signature=s&Key-Pair-Id=k",
    "Alibaba, version 2": f"x-oss-expires={END}&x-oss-signature=s",
    "Alibaba, version 4": "x-oss-date=20291231T235900Z&x-oss-expires=60&x-oss-signature=s",
    "Tencent": f"q-ak=a&q-sign-time=1%3B{END}&q-signature=s",
    "Tencent, unescaped": f"q-ak=a&q-sign-time=1;{END}&q-signature=s",
    "a later expiry in front": "se=2099-01-01&se=2030-01-01&sig=s",
    "a later expiry behind": "se=2030-01-01&sig=s&SE=2099-01-01",
}


@pytest.mark.parametrize("query", QUERIES.values(), ids=QUERIES)
def test_expiry_is_read(query: str) -> None:
    assert expires_at(query) == END


@pytest.mark.parametrize(
    "query",
    ["", "expires=1", "se=2020-01-01", "si=stored&sig=s", "se=soon&sig=s", f"Policy={policy()}&Key-Pair-Id=k"],
)
def test_query_without_a_signed_expiry_never_expires(query: str) -> None:
    assert expires_at(query) == math.inf


@given(st.sampled_from(list(QUERIES.values())), st.text() | st.integers().map(str) | st.just("9" * 400), st.data())
def test_no_value_raises_an_error(query: str, value: str, data: st.DataObject) -> None:
    pairs = query.split("&")
    index = data.draw(st.integers(0, len(pairs) - 1))
    pairs[index] = f"{pairs[index].partition('=')[0]}={value}"
    assert isinstance(expires_at("&".join(pairs)), float)

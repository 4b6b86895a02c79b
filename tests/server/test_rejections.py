"""How often the log repeats a reason, and which certificates belong to members."""

import pytest
from starlette.responses import PlainTextResponse

from app.server.messages import CLIENT_NAMES
from app.server.rejections import LOG_SECONDS, REASONS_MAX, Rejections, names_in
from app.swarm.server.members_only import MembersOnly
from tests.support.clock import Clock


def test_reason_is_logged_once_a_minute_with_its_repetitions(caplog):
    clock = Clock()
    rejections = Rejections(clock=clock)
    for _ in range(5):
        rejections.add("expired")
    rejections.add("unknown")
    clock.now += LOG_SECONDS
    rejections.add("expired")
    reasons = [record.getMessage().partition("listener: ")[2] for record in caplog.records]
    assert reasons == ["expired", "unknown", "expired; 4 more before"]


def test_number_of_logged_reasons_is_limited(caplog):
    rejections = Rejections(clock=Clock())
    for number in range(REASONS_MAX * 3):
        rejections.add(f"reason {number}")
    assert len(caplog.records) == REASONS_MAX
    assert caplog.messages[-1].endswith("; further warnings of this kind are suppressed for now")


def test_only_dns_names_are_read_from_a_certificate():
    certificate = {"subjectAltName": (("DNS", "a.peerd"), ("IP Address", "127.0.0.1"), ("DNS", "b"))}
    assert names_in(certificate) == {"a.peerd", "b"}
    assert names_in(None) == names_in({}) == frozenset()


async def status_for(names, *, claimed_name=None, members=("a",), expect_member=lambda _name: None):
    """The status of the response to a client whose certificate has these names."""
    statuses = []
    headers = [] if claimed_name is None else [(b"x-ms-peerd-node", claimed_name.encode())]
    scope = {"type": "http", "method": "GET", "path": "/", "headers": headers}
    if names is not None:
        scope[CLIENT_NAMES] = frozenset(names)

    async def send(message):
        statuses.append(message.get("status"))

    await MembersOnly(PlainTextResponse("content"), lambda name: name in members, expect_member)(scope, None, send)
    return statuses[0]


@pytest.mark.parametrize(
    ("names", "claimed_name", "status"),
    [
        pytest.param(None, "node", 200, id="without TLS, which is on loopback only"),
        pytest.param(["a.peerd"], "a", 200, id="a member"),
        pytest.param(["a.peerd"], None, 200, id="a member without the header"),
        pytest.param(["a.peerd"], "b", 403, id="a member with another node's name"),
        pytest.param(["b.peerd"], "b", 403, id="not a member"),
        pytest.param(["a"], None, 403, id="another program's certificate"),
        pytest.param(["a.peerd.example"], None, 403, id="a longer name"),
        pytest.param([], None, 403, id="no name"),
    ],
)
async def test_only_members_are_served(names, claimed_name, status):
    assert await status_for(names, claimed_name=claimed_name) == status


async def test_request_waits_until_gossip_reports_the_member():
    class LateMembers:
        lookups = 0

        def __contains__(self, _name):
            self.lookups += 1
            return self.lookups > 3

    assert await status_for(["new.peerd"], members=LateMembers()) == 200


async def test_unknown_name_makes_gossip_look_for_new_members():
    """Serf's event about a new node may come later than the request can wait."""
    members = []
    assert await status_for(["new.peerd"], members=members, expect_member=members.append) == 200
    assert members == ["new"]

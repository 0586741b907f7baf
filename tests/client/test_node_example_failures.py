"""The Node.js example's `Client` against a server with scripted failures."""

import json
import subprocess
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import grpc
import pytest

from coordinator.tls.names import Role
from deploy.tls import certificates
from kessai_wire import settlement_pb2 as pb
from kessai_wire.settlement_pb2_grpc import SettlementServicer, add_SettlementServicer_to_server
from node.api import errors
from node.ledger.admission import archived_refusal
from tests.deploy import small
from tests.ports import free_addresses
from tests.test_node_example import SALE, example  # noqa: F401
from tests.waiting import LIMIT_S

pytestmark = pytest.mark.soak

HORIZON = 20000102
PROGRAM = """
import { Client } from "./client.js";
const [address, tls, json] = process.argv.slice(1);
const client = new Client([address], tls), request = JSON.parse(json);
const result = client.settle(request, { timeoutMs: 60_000 });
request.stan += 1; // as a loop that reuses one object does
console.log(await result.then((reply) => reply.outcome, (error) => error.constructor.name));
process.exit();
"""


class ScriptedNode(SettlementServicer):
    def __init__(self):
        self.failures, self.received = [], []

    def Settle(self, request, context):
        self.received.append(request)
        if request.business_date < HORIZON:
            rejection = errors.rejection_for_refusal(archived_refusal(HORIZON, "KEY"))
            context.set_trailing_metadata([(errors.DETAILS_KEY, errors.status_details(rejection))])
            context.abort(rejection.code, rejection.message)
        if self.failures:
            context.abort(self.failures.pop(0), "without retry advice")
        return pb.SettleReply(outcome=pb.OUTCOME_APPROVED)


@pytest.fixture
def node(example, tmp_path):  # noqa: F811
    topology, folder = small.topology(), tmp_path / "certificates"
    certificates.create(folder, topology)
    pem = certificates.Holder(Role.NODE, topology.nodes[0].name).file(folder).read_bytes()
    scripted, server, (address,) = (
        ScriptedNode(),
        grpc.server(ThreadPoolExecutor(1)),
        free_addresses(1),
    )
    add_SettlementServicer_to_server(scripted, server)
    server.add_secure_port(address, grpc.ssl_server_credentials([(pem, pem)]))
    server.start()

    def settle(**fields):
        arguments = [address, folder / "gateway", json.dumps(SALE | fields)]
        command = ["node", "--input-type=module", "-e", PROGRAM, *arguments]
        return subprocess.check_output(command, cwd=example, text=True, timeout=LIMIT_S).strip()

    yield SimpleNamespace(settle=settle, failures=scripted.failures, received=scripted.received)
    server.stop(None).wait()


def test_nodejs_example_reports_a_transport_error_as_an_unknown_outcome(node):
    codes = grpc.StatusCode
    node.failures += [codes.RESOURCE_EXHAUSTED, codes.DATA_LOSS, codes.PERMISSION_DENIED]
    assert node.settle() == "OutcomeUnknownError"
    assert node.failures == []


def test_nodejs_example_does_not_retry_an_archived_date(node):
    assert node.settle(business_date=HORIZON - 1) == "ArchivedError"
    assert len(node.received) == 1


def test_retry_keeps_its_stan_if_the_caller_changes_the_request(node):
    """The Node.js example retries the original request even if the caller mutates its object."""
    node.failures.append(grpc.StatusCode.UNAVAILABLE)
    assert node.settle(amount_minor="980") == "OUTCOME_APPROVED"
    assert {(each.stan, each.amount_minor) for each in node.received} == {(SALE["stan"], 980)}


@pytest.mark.parametrize(
    "fields",
    [
        {"amount_minor": 9.99},
        {"amount_minor": "9.99"},
        {"stan": 2**32 + 1},
        {"dcc": {"card_amount_minor": 6.5}},
    ],
)
def test_nodejs_example_does_not_send_a_number_that_protobuf_would_alter(node, fields):
    assert (node.settle(**fields), node.received) == ("NotSettledError", [])

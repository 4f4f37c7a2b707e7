"""Uses the gRPC API with grpcio and the message definitions of a release. Run by tests/it/standard_grpc.rs.

Usage: grpc_client.py errors|stall ADDRESS DESCRIPTORS
"""

import gzip
import json
import sys
from collections import Counter
from pathlib import Path

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, json_format, message_factory
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase
from grpc_status import rpc_status

scenario, address, descriptors = sys.argv[1:]
pool = descriptor_pool.DescriptorPool()
for file in descriptor_pb2.FileDescriptorSet.FromString(gzip.decompress(Path(descriptors).read_bytes())).file:
    pool.Add(file)
Problem = message_factory.GetMessageClass(pool.FindMessageTypeByName("fairlead.v1.Problem"))
channel = grpc.insecure_channel(address, options=[("grpc.enable_http_proxy", 0)])


def start(name, request, timeout=60, metadata=()):
    """Starts a call of the Objects service, and returns its future or its stream."""
    method = pool.FindMethodByName(f"fairlead.v1.Objects.{name}")
    message = json_format.ParseDict(request, message_factory.GetMessageClass(method.input_type)())
    path, decode = f"/fairlead.v1.Objects/{name}", message_factory.GetMessageClass(method.output_type).FromString
    if method.server_streaming:
        call = channel.unary_stream(path, response_deserializer=decode)
    else:
        call = channel.unary_unary(path, response_deserializer=decode).future
    return call(message.SerializeToString(), timeout=timeout, metadata=metadata)


def service(name, ports=(80,), sequence=None):
    spec = {"ports": [{"name": f"p{index}", "port": port} for index, port in enumerate(ports)]}
    manifest = {"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec}
    options = {"request_id": {"client": "python", "sequence": sequence, "since": 1}} if sequence else {}
    return {"input": {"manifest_json": json.dumps(manifest)}, "options": options}


def key(name):
    return {"key": {"kind": "KIND_SERVICE", "namespace": "default", "name": name}}


def fails(name, request, code, reason):
    """Checks that every way to read the error works, and returns its Problem."""
    error = start(name, request).exception()
    assert error.code() == code, error
    # from_call raises an exception if the code or the message differs from the call's.
    assert rpc_status.from_call(error).code == code.value[0]
    problem = Problem.FromString(dict(error.trailing_metadata())["grpc-status-details-bin"])
    assert (problem.reason, problem.message) == (reason, error.details()), problem

    error = start(name, request, metadata=[("fairlead-error-format", "status")]).exception()
    (detail,) = rpc_status.from_call(error).details
    unpacked = Problem()
    assert detail.Unpack(unpacked)
    assert (unpacked.reason, unpacked.unknown_outcome) == (reason, problem.unknown_outcome), unpacked
    assert unpacked.causes[:1] == problem.causes[:1], unpacked
    return problem


def errors():
    codes = grpc.StatusCode
    assert "fairlead.v1.Objects" in ProtoReflectionDescriptorDatabase(channel).get_services()
    start("Create", service("web", sequence=1)).result()
    missing = fails("Get", key("100%-ü"), codes.NOT_FOUND, "NotFound")
    assert (missing.key.name, missing.unknown_outcome) == ("100%-ü", False) and missing.revision > 0, missing
    fails("Create", service("web"), codes.ALREADY_EXISTS, "AlreadyExists")
    fails("Delete", key("web") | {"uid": "other"}, codes.ABORTED, "Conflict")
    invalid = fails("Create", service("bad", [70000]), codes.INVALID_ARGUMENT, "Invalid")
    assert (invalid.causes[0].field, invalid.causes[0].reason) == ("spec.ports[0].port", "FieldValueInvalid"), invalid
    # The complete error would exceed the client's limit for metadata.
    assert fails("Create", service("bad", range(70000, 70090)), codes.INVALID_ARGUMENT, "Invalid").causes
    # The cluster keeps the outcomes of a client's last 64 writes.
    for sequence in range(2, 66):
        start("Create", service(f"web{sequence}", sequence=sequence)).result()
    assert fails("Create", service("web", sequence=1), codes.UNKNOWN, "Timeout").unknown_outcome


def ask(action):
    print(action, flush=True)
    sys.stdin.readline()


def stall():
    watch = start("Watch", {"kind": "KIND_SERVICE"}, timeout=300)
    next(event for event in watch if event.initial_events_end)
    for count in (30, 1000):
        ask("stop")
        calls = [start("Get", key("web"), timeout=0.6) for _ in range(count)]
        codes = Counter(call.code() for call in calls)
        assert codes == {grpc.StatusCode.DEADLINE_EXCEEDED: count}, codes
        ask("continue")
        name = f"after-{count}"
        start("Create", service(name)).result()
        next(event for event in watch if event.object.service.metadata.name == name)
    watch.cancel()


{"errors": errors, "stall": stall}[scenario]()

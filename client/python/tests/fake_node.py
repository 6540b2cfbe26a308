"""A gRPC server that follows a script, and otherwise forwards requests to a real node or accepts them."""

import threading
from collections import deque
from concurrent.futures import ThreadPoolExecutor

import grpc

from understudy_client import _effects
from understudy_client._generated import (
    cluster_pb2,
    error_details_pb2,
    naming_pb2,
    objects_pb2,
    request_log_pb2,
)

CLUSTER_ID = "5a1f27c0-93b1-4f6e-8d0e-2f6b1c9a7e44"
APPLIED = objects_pb2.ExecuteResponse(
    outcome={"status": 1, "results": [{"counter": 1}]}, level="LEVEL_IN_SYNC"
)
UNARY = {
    _effects.EXECUTE.path: (objects_pb2.ExecuteRequest, APPLIED),
    _effects.READ.path: (objects_pb2.ReadRequest, objects_pb2.ReadResponse(objects=[{}])),
    _effects.READ_MANY.path: (objects_pb2.ReadManyRequest, None),
    _effects.COUNT.path: (objects_pb2.CountRequest, None),
    _effects.SCAN.path: (objects_pb2.ScanRequest, None),
    _effects.ROUTE.path: (naming_pb2.RouteRequest, None),
    _effects.CREATE_NAMESPACE.path: (cluster_pb2.CreateNamespaceRequest, cluster_pb2.NamespaceInfo(id=7)),
    _effects.DELETE_NAMESPACE.path: (cluster_pb2.DeleteNamespaceRequest, None),
    _effects.HEALTH.path: (None, APPLIED),
}
STREAMS = {
    _effects.WATCH.path: objects_pb2.WatchRequest,
    _effects.FOLLOW.path: request_log_pb2.FollowRequest,
}


def error(reason, code="UNAVAILABLE", applied="no", trailers=(), domain="understudy", **metadata):
    """Returns a step that fails the call with an ErrorInfo."""
    info = error_details_pb2.ErrorInfo(
        reason=reason, domain=domain, metadata={"applied": applied, **metadata}
    )
    detail = {"type_url": "type.googleapis.com/google.rpc.ErrorInfo", "value": info.SerializeToString()}
    status = error_details_pb2.Status(details=[detail]).SerializeToString()

    def step(context, run):
        context.set_trailing_metadata([("grpc-status-details-bin", status), *trailers])
        context.abort(grpc.StatusCode[code], "scripted")

    return step


def lose_response(context, run):
    run()
    context.abort(grpc.StatusCode.UNAVAILABLE, "the connection broke")


def hang(context, run):
    ended = threading.Event()
    if context.add_callback(ended.set):
        ended.wait()


def respond(response):
    return lambda context, run: response.SerializeToString()


class FakeNode(grpc.GenericRpcHandler):
    """Each call except Route and a probe takes one step from `script`. A stream takes a list of steps."""

    def __init__(self, upstream=None, credentials=None, host="127.0.0.1"):
        self.script = deque()
        self.default = lambda context, run: run()
        # Requests of other types take the default step.
        self.scripted_type = object
        self.namespace_id = 7
        self.earlier = []
        self.transactions = False
        self.ids = {"understudy-cluster-id": CLUSTER_ID}
        # The primary of each shard, as its id and its address.
        self.primaries = []
        self.on_probe = self.default
        # Maps a `StreamRequest` and the context to the responses. Without it, there is no `ExecuteStream`.
        self.on_batch = None
        self.batches = []
        self.probes = []
        self.lookups = 0
        self.requests = []
        self.headers = []
        self.called = threading.Event()
        self._upstream = upstream and grpc.insecure_channel(upstream)
        self._server = grpc.server(ThreadPoolExecutor(8), [self])
        if credentials:
            port = self._server.add_secure_port(f"{host}:0", credentials)
        else:
            port = self._server.add_insecure_port(f"{host}:0")
        self.address = f"{host}:{port}"
        self._server.start()

    def close(self):
        self._server.stop(0).wait()
        if self._upstream:
            self._upstream.close()

    def service(self, details):
        if details.method == _effects.EXECUTE_STREAM.path:
            decode = objects_pb2.StreamRequest.FromString
            return self.on_batch and grpc.stream_stream_rpc_method_handler(self._execute_stream, decode)
        if details.method in STREAMS:
            return grpc.unary_stream_rpc_method_handler(self._stream, STREAMS[details.method].FromString)
        return grpc.unary_unary_rpc_method_handler(lambda *call: self._unary(details.method, *call))

    def _unary(self, path, data, context):
        request_type, response = UNARY[path]
        if path == _effects.ROUTE.path:
            self.lookups += 1
            response = naming_pb2.RouteResponse(
                namespace_id=self.namespace_id,
                earlier=self.earlier,
                transactions=self.transactions,
                shard_count=len(self.primaries) or 1,
                shards=[{"index": index, "primary": node} for index, (node, _) in enumerate(self.primaries)],
                nodes=[{"node": node, "address": address} for node, address in self.primaries],
            )
        context.send_initial_metadata(list(self.ids.items()))

        def run():
            if self._upstream is None:
                return response.SerializeToString()
            try:
                return self._upstream.unary_unary(path)(data)
            except grpc.RpcError as failure:
                context.set_trailing_metadata(failure.trailing_metadata())
                context.abort(failure.code(), failure.details())

        if path == _effects.ROUTE.path:
            return run()
        if path == _effects.HEALTH.path:
            self.probes.append(dict(context.invocation_metadata()))
            return self.on_probe(context, run)
        return self._next_step(request_type.FromString(data), context)(context, run)

    def _execute_stream(self, batches, context):
        context.send_initial_metadata(list(self.ids.items()))
        for batch in batches:
            self.batches.append(batch)
            if answers := self.on_batch(batch, context):
                yield objects_pb2.StreamResponse(answers=answers).SerializeToString()

    def _stream(self, request, context):
        steps = self._next_step(request, context)
        for step in steps if isinstance(steps, list) else [steps]:
            if callable(step):
                step(context, lambda: None)
            else:
                yield step.SerializeToString()

    def _next_step(self, request, context):
        self.requests.append(request)
        self.headers.append(dict(context.invocation_metadata()))
        self.called.set()
        is_scripted = self.script and isinstance(request, self.scripted_type)
        return self.script.popleft() if is_scripted else self.default

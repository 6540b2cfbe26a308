import com.google.protobuf.Any;
import com.google.protobuf.ByteString;
import com.google.protobuf.InvalidProtocolBufferException;
import com.google.rpc.ErrorInfo;
import io.grpc.ManagedChannel;
import io.grpc.ManagedChannelBuilder;
import io.grpc.NameResolverRegistry;
import io.grpc.StatusRuntimeException;
import io.grpc.protobuf.StatusProto;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.TimeUnit;
import understudy.v1.ExecuteRequest;
import understudy.v1.ExecuteResponse;
import understudy.v1.ObjectsGrpc;
import understudy.v1.ObjectsGrpc.ObjectsBlockingStub;
import understudy.v1.Op;
import understudy.v1.Outcome;

/**
 * Adds 1 to a counter exactly once, with a generated stub, an idempotency key and gRPC's retry policy.
 * docs/reference/clients/other-languages.md explains how to build and run the program.
 */
public final class Counter {
    // The policy is safe only if every write has an idempotency key or a request id. The timeout covers all attempts.
    // grpc-java requires every number of a service config to be a Double.
    private static final Map<String, ?> SERVICE_CONFIG = Map.of(
        "loadBalancingConfig", List.of(Map.of("round_robin", Map.of())),
        "methodConfig", List.of(Map.of(
            "name", List.of(
                Map.of("service", "understudy.v1.Objects", "method", "Execute"),
                Map.of("service", "understudy.v1.Objects", "method", "Read")),
            "timeout", "30s",
            "waitForReady", true,
            "retryPolicy", Map.of(
                "maxAttempts", 5.0,
                "initialBackoff", "0.2s",
                "maxBackoff", "2s",
                "backoffMultiplier", 2.0,
                "retryableStatusCodes", List.of("UNAVAILABLE", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED", "INTERNAL")))));

    /** The counter's value after an addition, and whether the request had already run. */
    private record Added(long counter, boolean duplicate) {}

    /** Returns one channel that spreads calls and retries over the nodes. */
    private static ManagedChannel connect(String nodes) {
        NameResolverRegistry.getDefaultRegistry().register(new NodeList(nodes));
        return ManagedChannelBuilder.forTarget(NodeList.TARGET)
            .usePlaintext()
            .defaultServiceConfig(SERVICE_CONFIG)
            .enableRetry()
            // Pings detect a frozen node, so that the call is retried at another node before its timeout.
            .keepAliveTime(10, TimeUnit.SECONDS)
            .keepAliveTimeout(3, TimeUnit.SECONDS)
            .build();
    }

    private static Added add(ObjectsBlockingStub objects, String counter, long delta, String idempotencyKey) {
        ExecuteResponse response = objects.execute(ExecuteRequest.newBuilder()
            .setNamespace("default")
            .setIdempotencyKey(ByteString.copyFromUtf8(idempotencyKey))
            .addOps(Op.newBuilder().setAdd(Op.Add.newBuilder().setKey(ByteString.copyFromUtf8(counter)).setDelta(delta)))
            .build());
        // An operation that cannot run, such as an addition to bytes, is an outcome and not a gRPC error.
        Outcome outcome = response.getOutcome();
        if (outcome.getStatus() != Outcome.Status.STATUS_APPLIED) {
            throw new IllegalStateException("the addition was not applied: " + outcome.getStatus() + ", " + outcome.getFailed());
        }
        return new Added(outcome.getResults(0).getCounter(), response.getDuplicate());
    }

    /** Returns the server's details of an error. A lost connection has no details. */
    private static Optional<ErrorInfo> errorInfo(StatusRuntimeException error) throws InvalidProtocolBufferException {
        com.google.rpc.Status status = StatusProto.fromThrowable(error);
        for (Any detail : status == null ? List.<Any>of() : status.getDetailsList()) {
            if (detail.is(ErrorInfo.class)) {
                return Optional.of(detail.unpack(ErrorInfo.class)).filter(info -> info.getDomain().equals("understudy"));
            }
        }
        return Optional.empty();
    }

    private static void run(ObjectsBlockingStub objects, String counter, String idempotencyKey) throws InvalidProtocolBufferException {
        Added first = add(objects, counter, 1, idempotencyKey);
        System.out.println("add: counter=" + first.counter() + " duplicate=" + first.duplicate());

        Added repeated = add(objects, counter, 1, idempotencyKey);
        System.out.println("repeat: counter=" + repeated.counter() + " duplicate=" + repeated.duplicate());
        if (!repeated.duplicate() || repeated.counter() != first.counter()) {
            throw new IllegalStateException("the repeated request did not get the first response");
        }

        try {
            add(objects, counter, 2, idempotencyKey);
            throw new IllegalStateException("other content under the same idempotency key was accepted");
        } catch (StatusRuntimeException error) {
            ErrorInfo info = errorInfo(error).filter(found -> found.getReason().equals("REQUEST_ID_REUSED")).orElseThrow(() -> error);
            System.out.println("other content: reason=" + info.getReason() + " applied=" + info.getMetadataMap().get("applied"));
        }
    }

    public static void main(String[] args) throws InvalidProtocolBufferException {
        if (args.length != 3) {
            System.err.println("usage: Counter HOST:PORT[,HOST:PORT...] COUNTER IDEMPOTENCY_KEY");
            System.exit(2);
        }
        try {
            ManagedChannel channel = connect(args[0]);
            try {
                run(ObjectsGrpc.newBlockingStub(channel), args[1], args[2]);
            } finally {
                channel.shutdownNow();
            }
        } catch (StatusRuntimeException | IllegalArgumentException | IllegalStateException error) {
            System.err.println("counter: " + error.getMessage());
            System.exit(1);
        }
    }
}

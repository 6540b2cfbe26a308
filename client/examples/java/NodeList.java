import io.grpc.EquivalentAddressGroup;
import io.grpc.NameResolver;
import io.grpc.NameResolverProvider;
import java.net.InetSocketAddress;
import java.net.URI;
import java.util.ArrayList;
import java.util.List;

/** Resolves {@link #TARGET} to a fixed list of nodes. Host names in the list are looked up only once. */
final class NodeList extends NameResolverProvider {
    private static final String SCHEME = "nodes";
    static final String TARGET = SCHEME + ":///understudy";

    private final List<EquivalentAddressGroup> addresses = new ArrayList<>();

    /** Parses a list of the form {@code HOST:PORT,HOST:PORT}. */
    NodeList(String nodes) {
        for (String node : nodes.split(",", -1)) {
            if (!node.matches("[^/]+:[0-9]{1,5}")) {
                throw new IllegalArgumentException("the address '" + node + "' is not of the form HOST:PORT");
            }
            int colon = node.lastIndexOf(':');
            int port = Integer.parseInt(node.substring(colon + 1));
            addresses.add(new EquivalentAddressGroup(new InetSocketAddress(node.substring(0, colon), port)));
        }
    }

    @Override
    public NameResolver newNameResolver(URI target, NameResolver.Args args) {
        if (!SCHEME.equals(target.getScheme())) {
            return null;
        }
        return new NameResolver() {
            @Override
            public String getServiceAuthority() {
                return "understudy";
            }

            @Override
            public void start(Listener2 listener) {
                listener.onResult(ResolutionResult.newBuilder().setAddresses(addresses).build());
            }

            @Override
            public void shutdown() {}
        };
    }

    @Override
    public String getDefaultScheme() {
        return SCHEME;
    }

    @Override
    protected boolean isAvailable() {
        return true;
    }

    // The priority is below the 5 of the DNS resolver, which therefore stays the default for other channels.
    @Override
    protected int priority() {
        return 4;
    }
}

// Counter adds 1 to a counter exactly once, with a generated stub, an idempotency key and gRPC's retry policy.
// docs/reference/clients/other-languages.md explains how to build and run the program.
package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"strings"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
	"google.golang.org/grpc/status"

	pb "understudy/v1"
)

// The policy is safe only if every write has an idempotency key or a request id. The timeout covers all attempts.
// Old versions of grpc-go, such as Debian's 1.33, ignore the policy unless the environment has GRPC_GO_RETRY=on.
const serviceConfig = `{
	"loadBalancingConfig": [{"round_robin": {}}],
	"methodConfig": [{
		"name": [
			{"service": "understudy.v1.Objects", "method": "Execute"},
			{"service": "understudy.v1.Objects", "method": "Read"}
		],
		"timeout": "30s",
		"waitForReady": true,
		"retryPolicy": {
			"maxAttempts": 5,
			"initialBackoff": "0.2s",
			"maxBackoff": "2s",
			"backoffMultiplier": 2,
			"retryableStatusCodes": ["UNAVAILABLE", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED", "INTERNAL"]
		}
	}]
}`

// connect returns one channel that spreads calls and retries over the nodes.
func connect(nodes []string) (*grpc.ClientConn, error) {
	var state resolver.State
	for _, node := range nodes {
		if _, _, err := net.SplitHostPort(node); err != nil {
			return nil, fmt.Errorf("the address %q is not of the form HOST:PORT", node)
		}
		state.Addresses = append(state.Addresses, resolver.Address{Addr: node})
	}
	list := manual.NewBuilderWithScheme("nodes")
	list.InitialState(state)
	return grpc.Dial("nodes:///understudy",
		grpc.WithResolvers(list),
		grpc.WithInsecure(),
		grpc.WithDefaultServiceConfig(serviceConfig),
		// Pings detect a frozen node, so that the call is retried at another node before its timeout.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 3 * time.Second}))
}

// add returns the counter's value after the addition, and whether the request had already run.
func add(objects pb.ObjectsClient, counter string, delta int64, idempotencyKey string) (int64, bool, error) {
	response, err := objects.Execute(context.Background(), &pb.ExecuteRequest{
		Namespace:      "default",
		IdempotencyKey: []byte(idempotencyKey),
		Ops:            []*pb.Op{{Kind: &pb.Op_Add_{Add: &pb.Op_Add{Key: []byte(counter), Delta: delta}}}},
	})
	if err != nil {
		return 0, false, err
	}
	// An operation that cannot run, such as an addition to bytes, is an outcome and not a gRPC error.
	outcome := response.GetOutcome()
	if outcome.GetStatus() != pb.Outcome_STATUS_APPLIED {
		return 0, false, fmt.Errorf("the addition was not applied: %v, %v", outcome.GetStatus(), outcome.GetFailed())
	}
	return outcome.GetResults()[0].GetCounter(), response.GetDuplicate(), nil
}

// errorInfo returns the server's details of an error, or nil. A lost connection has no details.
func errorInfo(err error) *errdetails.ErrorInfo {
	for _, detail := range status.Convert(err).Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok && info.GetDomain() == "understudy" {
			return info
		}
	}
	return nil
}

func run(nodes []string, counter, idempotencyKey string) error {
	channel, err := connect(nodes)
	if err != nil {
		return err
	}
	defer channel.Close()
	objects := pb.NewObjectsClient(channel)

	first, duplicate, err := add(objects, counter, 1, idempotencyKey)
	if err != nil {
		return err
	}
	fmt.Printf("add: counter=%d duplicate=%t\n", first, duplicate)

	repeated, duplicate, err := add(objects, counter, 1, idempotencyKey)
	if err != nil {
		return err
	}
	fmt.Printf("repeat: counter=%d duplicate=%t\n", repeated, duplicate)
	if !duplicate || repeated != first {
		return errors.New("the repeated request did not get the first response")
	}

	_, _, err = add(objects, counter, 2, idempotencyKey)
	if err == nil {
		return errors.New("other content under the same idempotency key was accepted")
	}
	info := errorInfo(err)
	if info.GetReason() != "REQUEST_ID_REUSED" {
		return err
	}
	fmt.Printf("other content: reason=%s applied=%s\n", info.GetReason(), info.GetMetadata()["applied"])
	return nil
}

func main() {
	if len(os.Args) != 4 {
		fmt.Fprintln(os.Stderr, "usage: counter HOST:PORT[,HOST:PORT...] COUNTER IDEMPOTENCY_KEY")
		os.Exit(2)
	}
	if err := run(strings.Split(os.Args[1], ","), os.Args[2], os.Args[3]); err != nil {
		fmt.Fprintln(os.Stderr, "counter:", err)
		os.Exit(1)
	}
}

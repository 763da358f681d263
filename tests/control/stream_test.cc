// Runs the transports' conformance suite on the gRPC stream transport without TLS. Further tests
// check that its streams reach only the intended daemon, also when the route changes.
//
// The servers and clients are real, on loopback. A *pipe* is one bidirectional gRPC call that
// carries frames between two daemons, and a *pull* is a request for a peer's data. A *route* is the
// way by which a daemon reaches a peer's port.
#include <gmock/gmock.h>

#include "tests/control/stream_daemon.h"
#include "tests/transport/transport_node.h"

namespace weightmesh {
namespace {

TransportFactory NewStreamNetwork() {
  return [nodes = std::make_shared<NodesByAddress>()](const TransportLimits& limits) {
    return std::make_unique<StreamDaemon>(nodes, nullptr, limits);
  };
}

INSTANTIATE_TEST_SUITE_P(Stream, TransportConformance,
                         ::testing::Values(TransportKind{.name = "stream",
                                                         .new_network = NewStreamNetwork,
                                                         .links_to_itself = true}),
                         [](const auto& info) { return info.param.name; });

// Two machines behind different routers may have the same private address.
TEST(Stream, NothingGoesToAnotherDaemonAtThePeersAddress) {
  const TransportFactory make = NewStreamNetwork();
  TransportNode reader(1, make({}));
  TransportNode source(2, make({}));
  TransportNode other(3, make({}));
  Link(reader, source);
  Link(reader, other);
  auto& daemon = static_cast<StreamDaemon&>(reader.transport());
  // From now on, the reader dials `other` when it means `source`.
  daemon.stream().SetDetour(source.id(), source.transport().address(),
                            {other.transport().address(), "astray"});
  EXPECT_EQ(reader.WaitForEnd(reader.Pull(source, reader.Allocate(100))), PullEnd::kFailed);
  ASSERT_TRUE(reader.sink().WaitFor([](auto& sink) { return !sink.links_down.empty(); }));
  EXPECT_THAT(daemon.Paths()[0].reason, ::testing::HasSubstr("another daemon answers"));
  EXPECT_EQ(other.transport().frames_refused(), 0U);
}

TEST(Stream, AnOpenPullEndsOverItsPipeWhenTheRouteChanges) {
  const TransportFactory make = NewStreamNetwork();
  TransportNode reader(1, make({}));
  TransportNode source(2, make({}));
  Link(reader, source);
  const auto first = reader.Allocate(1 << 20);
  const auto second = reader.Allocate(1 << 20);
  const RequestId before = reader.Pull(source, first);
  const PullRequest asked_before = source.WaitForRequest(0);

  auto& daemon = static_cast<StreamDaemon&>(reader.transport());
  const std::string address = source.transport().address();
  // The new route leads to the same port under another name. "by name" is its label in reports.
  daemon.stream().SetDetour(source.id(), address,
                            {"localhost" + address.substr(address.find(':')), "by name"});
  const RequestId after = reader.Pull(source, second);
  source.Send(source.WaitForRequest(1), source.AllocatePattern(1 << 20, 2));
  source.Send(asked_before, source.AllocatePattern(1 << 20, 1));
  EXPECT_EQ(reader.WaitForEnd(before), PullEnd::kLanded);
  EXPECT_EQ(reader.WaitForEnd(after), PullEnd::kLanded);
  EXPECT_TRUE(HoldsPattern(first, 1) && HoldsPattern(second, 2));
  EXPECT_EQ(daemon.pipes_dialed, 2);
  EXPECT_EQ(daemon.Paths()[0].device, "by name");
}

}  // namespace
}  // namespace weightmesh

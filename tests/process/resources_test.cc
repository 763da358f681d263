// A daemon that runs out of memory, descriptors or disk space logs that, stays alive, and disturbs
// no run.
#include <gmock/gmock.h>
#include <grpcpp/grpcpp.h>
#include <gtest/gtest.h>
#include <signal.h>
#include <sys/resource.h>

#include <array>
#include <chrono>
#include <filesystem>
#include <fstream>
#include <future>
#include <iterator>
#include <memory>

#include "absl/strings/match.h"
#include "absl/strings/numbers.h"
#include "absl/strings/str_cat.h"
#include "tests/process/testing/daemon.h"
#include "tests/process/testing/footprint.h"
#include "tests/process/testing/mesh.h"
#include "tests/process/testing/programs.h"
#include "tests/process/testing/trainers.h"
#include "tests/runtime/test_trainer.h"
#include "tests/testing/temporary_folder.h"

namespace weightmesh::resources_test {
namespace {

using attach::MessageType;
using attach::ReplyCode;
using ::testing::AllOf;
using ::testing::HasSubstr;

constexpr uint64_t kMiB = uint64_t{1} << 20;

// Attaches the only replica of a new run, with a model of `model_bytes`.
attach::AttachReply Attach(const std::string& socket, uint64_t model_bytes) {
  static int runs = 0;
  attach::AttachRequest request;
  request.run_id = absl::StrCat("run", ++runs);
  request.replica_name = "lone";
  request.tensors = {{"w", attach::DataType::kFp32, {model_bytes / 4}}};
  request.segment_bounds = {0, model_bytes / 4};
  TestTrainer trainer(socket);
  EXPECT_TRUE(trainer.Send(MessageType::kAttachRequest, attach::Encode(request)));
  return trainer.AwaitStart();
}

bool AwaitAttach(const std::string& socket) {
  return Await([&] { return Attach(socket, 4096).code == ReplyCode::kOk; });
}

// Sets a soft limit of another process, and returns the former one.
rlim_t Limit(pid_t pid, __rlimit_resource resource, rlim_t value) {
  rlimit former{};
  EXPECT_EQ(::prlimit(pid, resource, nullptr, &former), 0);
  const rlimit next{value, former.rlim_max};
  EXPECT_EQ(::prlimit(pid, resource, &next, nullptr), 0);
  return former.rlim_cur;
}

rlim_t Descriptors(pid_t pid) {
  const std::filesystem::directory_iterator open("/proc/" + std::to_string(pid) + "/fd");
  return static_cast<rlim_t>(std::distance(begin(open), end(open)));
}

uint64_t VirtualBytes(pid_t pid) {
  std::ifstream statm("/proc/" + std::to_string(pid) + "/statm");
  uint64_t pages = 0;
  statm >> pages;
  return pages * 4096;
}

// Whether the daemon answers a new connection within `limit`.
bool AnswersNewcomer(const std::string& address, std::chrono::milliseconds limit) {
  grpc::ChannelArguments arguments;
  arguments.SetInt(GRPC_ARG_USE_LOCAL_SUBCHANNEL_POOL, 1);
  const auto stub = v1::MeshService::NewStub(
      grpc::CreateCustomChannel(address, grpc::InsecureChannelCredentials(), arguments));
  grpc::ClientContext context;
  context.set_deadline(std::chrono::system_clock::now() + limit);
  context.set_wait_for_ready(true);
  v1::RunList runs;
  return stub->ListRuns(&context, {}, &runs).ok();
}

// Two trainers train during the whole test, while the test exhausts resources of daemon 0.
class ResourcesTest : public ::testing::Test {
 protected:
  ResourcesTest() { EXPECT_TRUE(run_.AwaitRounds(5)); }
  static GossipOptions Options() {
    GossipOptions options;
    options.run_id = "undisturbed";
    options.replicas = 2;
    options.steps = 0;
    options.parameters = 20'000;
    options.step_ms = {5, 5};
    return options;
  }
  // Expects that every pull has arrived, and that no trainer was alone.
  void ExpectUndisturbed() {
    EXPECT_TRUE(run_.AwaitRounds(10));
    run_.Stop();
    for (int k = 0; k < 2; ++k) {
      const TrainerResult result = run_.Result(k);
      EXPECT_EQ(result.exit_code, 0);
      EXPECT_EQ(result.alone, 0u);
      EXPECT_EQ(result.Pulls(Outcome::kArrived) + result.Pulls(Outcome::kDead), result.AllPulls())
          << result.DescribePulls();
      // One trainer stops first, and the other one may then train a last round without it.
      EXPECT_LE(result.Pulls(Outcome::kDead), 2 * Options().segments);
    }
  }
  pid_t daemon() { return mesh_.daemon(0).pid(); }

  DaemonMesh mesh_{2};
  GossipRun run_{&mesh_, Options()};
};

TEST_F(ResourcesTest, OutOfDescriptors) {
  // One more descriptor, which the connection needs, so none is left for an arena.
  const rlim_t former = Limit(daemon(), RLIMIT_NOFILE, Descriptors(daemon()) + 1);
  const attach::AttachReply refused = Attach(mesh_.socket(0), 4096);
  EXPECT_EQ(refused.code, ReplyCode::kLimit);
  EXPECT_THAT(refused.message, HasSubstr("LimitNOFILE="));
  // No descriptor at all: new trainers and new callers at the control port wait, and the log says
  // why.
  Limit(daemon(), RLIMIT_NOFILE, 1);
  EXPECT_FALSE(AnswersNewcomer(mesh_.address(0), std::chrono::milliseconds(300)));
  {
    TestTrainer waits(mesh_.socket(0));
    EXPECT_TRUE(
        Await([&] { return absl::StrContains(mesh_.daemon(0).Log(), "cannot accept a trainer"); }));
  }
  Limit(daemon(), RLIMIT_NOFILE, former);
  EXPECT_TRUE(AwaitAttach(mesh_.socket(0))) << "it does not recover";
  EXPECT_TRUE(AnswersNewcomer(mesh_.address(0), std::chrono::seconds(60))) << "it is deaf for good";
  ExpectUndisturbed();
}

TEST_F(ResourcesTest, OutOfMemory) {
  // There is address space left, but not enough for this arena.
  const rlim_t former = Limit(daemon(), RLIMIT_AS, VirtualBytes(daemon()) + 64 * kMiB);
  const attach::AttachReply mapped = Attach(mesh_.socket(0), 64 * kMiB);
  EXPECT_EQ(mapped.code, ReplyCode::kLimit);
  EXPECT_THAT(mapped.message, AllOf(HasSubstr("cannot allocate"), HasSubstr("LimitAS=")));
  Limit(daemon(), RLIMIT_AS, former);

  // A limit on the size of files applies to arenas, too.
  const rlim_t file = Limit(daemon(), RLIMIT_FSIZE, 8 * kMiB);
  const attach::AttachReply sized = Attach(mesh_.socket(0), 16 * kMiB);
  EXPECT_EQ(sized.code, ReplyCode::kLimit);
  EXPECT_THAT(sized.message, AllOf(HasSubstr("cannot allocate"), HasSubstr("LimitFSIZE=")));
  Limit(daemon(), RLIMIT_FSIZE, file);

  // More memory than the machine has is refused before anything is allocated.
  const attach::AttachReply beyond = Attach(mesh_.socket(0), uint64_t{1} << 41);
  EXPECT_EQ(beyond.code, ReplyCode::kLimit);
  EXPECT_THAT(beyond.message, AllOf(HasSubstr("limits.arena_bytes_max"), HasSubstr("half of ")));
  EXPECT_TRUE(AwaitAttach(mesh_.socket(0)));
  ExpectUndisturbed();
}

TEST(HugeRequests, TheirMemoryReturnsToTheKernel) {
  constexpr uint64_t kRequestBytes = 64 * kMiB;
  const TemporaryFolder folder;
  const Daemon daemon(folder.path());
  auto stub = v1::MeshService::NewStub(
      grpc::CreateChannel(daemon.Address(), grpc::InsecureChannelCredentials()));
  const long before_kb = FootprintOf(daemon.pid()).resident_kb;
  v1::GetStatsRequest request;
  request.mutable_run_id()->assign(kRequestBytes, 'x');
  const auto ask = [&] {
    grpc::ClientContext context;
    v1::Stats stats;
    return stub->GetStats(&context, request, &stats).error_code();
  };
  // The blocks of simultaneous requests lie among others that stay in use.
  for (int round = 0; round < 3; ++round) {
    std::array<std::future<grpc::StatusCode>, 4> calls;
    for (auto& call : calls) call = std::async(std::launch::async, ask);
    for (auto& call : calls) EXPECT_EQ(call.get(), grpc::StatusCode::RESOURCE_EXHAUSTED);
  }
  // While the connection is open, gRPC holds a read buffer for it that is as large as its longest
  // burst of bytes, and so depends on the scheduler.
  stub.reset();
  const auto kept_bytes = [&] {
    return (FootprintOf(daemon.pid()).resident_kb - before_kb) * 1024;
  };
  EXPECT_TRUE(!kResidentMemoryIsOwn || Await([&] { return kept_bytes() < long{kRequestBytes}; }))
      << kept_bytes();
}

TEST(FullDisk, ALogThatTakesNothing) {
  const TemporaryFolder folder;
  const Daemon daemon(folder.path(), {"--log-file=/dev/full"});
  ASSERT_TRUE(Await([&] { return std::filesystem::exists(daemon.socket()); }));
  EXPECT_TRUE(AwaitAttach(daemon.socket()));
  EXPECT_THAT(daemon.Log(),
              AllOf(HasSubstr("/dev/full cannot be written"), HasSubstr("free some space")));
}

}  // namespace
}  // namespace weightmesh::resources_test

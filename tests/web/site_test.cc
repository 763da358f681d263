// What the site answers, over real HTTP.
#include "absl/strings/str_cat.h"
#include "daemon/control/base/json.h"
#include "daemon/control/mesh/convert_mesh.h"
#include "tests/control/samples.h"
#include "tests/web/site_fixture.h"

namespace weightmesh {
namespace {

using ::testing::HasSubstr;
using ::testing::StartsWith;

class SiteTest : public testing::SiteFixture {};

TEST_F(SiteTest, HealthFollowsTheCore) {
  EXPECT_EQ(Get("/livez").status, 200);
  EXPECT_EQ(Get("/readyz").status, 200);

  source_.Drain(absl::Seconds(1), [](auto) {});
  EXPECT_EQ(Get("/livez").status, 200);
  EXPECT_EQ(Get("/readyz").status, 503);
  EXPECT_EQ(Get("/readyz").body, "the daemon drains\n");

  source_.FailWith(absl::UnavailableError("it waits for eth7"));
  EXPECT_EQ(Get("/livez").status, 200) << "a daemon that waits for its network must not be killed";
  EXPECT_EQ(Get("/readyz").status, 503);
  EXPECT_EQ(Get("/readyz").body, "it waits for eth7\n");
  EXPECT_THAT(Get("/metrics").body, HasSubstr("\nweightmesh_ready 0\n"));
  EXPECT_EQ(Get("/metrics").status, 200);
}

TEST_F(SiteTest, ARefusedReaderGetsOnlyTheHealth) {
  may_read_ = absl::PermissionDeniedError("not for you");
  EXPECT_EQ(Get("/livez").status, 200);
  EXPECT_EQ(Get("/readyz").status, 200);
  for (const char* path : {"/", "/mesh.js", "/metrics", "/api/curves", "/livez/../api/runs"}) {
    EXPECT_EQ(Get(path).status, 403) << path;
    EXPECT_EQ(Get(path).body, "not for you\n") << path;
  }
}

TEST_F(SiteTest, ApiIsTheJsonOfWeightmeshctl) {
  const httplib::Response stats = Get("/api/stats?segments=1");
  EXPECT_EQ(stats.status, 200);
  EXPECT_EQ(stats.get_header_value("Content-Type"), "application/json");
  EXPECT_EQ(stats.body, *ToJson(ToProto(testing::SampleStats(), true), false));
  EXPECT_EQ(Get("/api/stats").body, *ToJson(ToProto(testing::SampleStats(), false), false));
  EXPECT_EQ(Get("/api/links").body, *ToJson(ToProto(testing::SampleLinks()), false));
  EXPECT_EQ(Get("/api/config").body, *ToJson(ToProto(testing::SampleConfig()), false));
  EXPECT_EQ(Get("/api/topology?run=letters").body,
            *ToJson(ToProto(testing::SampleTopology()), false));
  EXPECT_THAT(Get("/api/runs").body, HasSubstr("\"run_id\": \"letters\""));
  const std::string events = Get("/api/events?after=4").body;
  EXPECT_THAT(events, HasSubstr("node b is dead"));
  EXPECT_THAT(events, ::testing::Not(HasSubstr("node a is in the mesh")));
  EXPECT_EQ(Get("/api/schedule?run=letters&round=7&segment=1").body,
            *ToJson(ToProto(testing::SampleSchedule(Round{7}), "letters", SegmentId{1}), false));
}

TEST_F(SiteTest, ErrorsSayWhatToDo) {
  const struct {
    const char* path;
    int status;
    const char* words;
  } cases[] = {
      {"/api/stats?run=leters", 404, "it knows \"letters\""},
      {"/api/schedule?run=letters&segment=2", 400, "the run has 2 segments"},
      {"/api/schedule?run=letters&round=-1", 400, "the parameter round is \"-1\""},
      {"/api/schedule", 400, "the parameter run is missing"},
      {"/api/events?after=x", 400, "give a whole number"},
      {"/api/drain", 404, "there are topology"},
      {"/etc/passwd", 404, "/metrics"},
  };
  for (const auto& c : cases) {
    const httplib::Response answer = Get(c.path);
    EXPECT_EQ(answer.status, c.status) << c.path;
    EXPECT_THAT(answer.body, HasSubstr(c.words)) << c.path;
    EXPECT_THAT(answer.get_header_value("Content-Type"), StartsWith("text/plain"));
  }
}

TEST_F(SiteTest, ServesThePageWithAStrictPolicy) {
  const httplib::Response index = Get("/");
  EXPECT_EQ(index.body, "<p>mesh");
  EXPECT_EQ(index.get_header_value("Content-Type"), "text/html; charset=utf-8");
  EXPECT_THAT(index.get_header_value("Content-Security-Policy"), StartsWith("default-src 'none'"));
  EXPECT_EQ(index.get_header_value("X-Content-Type-Options"), "nosniff");
  EXPECT_FALSE(index.has_header("Access-Control-Allow-Origin"));
  EXPECT_EQ(Get("/mesh.js").body, "let a;");
  EXPECT_EQ(Get("/mesh.js", {{"Accept-Encoding", "gzip, br"}}).body, "let a;");
  EXPECT_EQ(Get("/mesh.js", {{"Range", "bytes=0-1,0-1,0-1"}}).body, "let a;");
}

// A foreign site that gives its name the address 127.0.0.1 must not read the mesh.
TEST_F(SiteTest, AnswersOnlyToNamesOfLoopback) {
  for (const char* host : {"127.0.0.1:7475", "localhost", "localhost:80", "[::1]:7475", "[::1]"}) {
    EXPECT_EQ(Get("/api/topology", {{"Host", host}}).status, 200) << host;
  }
  for (const char* host :
       {"evil.example", "evil.example:7475", "127.0.0.1.evil.example", ":", "["}) {
    EXPECT_EQ(Get("/api/topology", {{"Host", host}}).status, 403) << host;
  }
}

TEST_F(SiteTest, ChangesNothing) {
  httplib::Client client("127.0.0.1", port());
  // The server does not read the text, so the client may not get as far as the answer.
  const httplib::Result posted = client.Post("/api/topology", std::string(100'000, 'x'), "a/b");
  EXPECT_TRUE(!posted || posted->status == 405);
  const httplib::Result deleted = client.Delete("/");
  ASSERT_TRUE(deleted);
  EXPECT_EQ(deleted->status, 405);
  const httplib::Result head = client.Head("/");
  ASSERT_TRUE(head);
  EXPECT_EQ(head->status, 200);
}

// A core that takes questions and never answers.
class Hanging : public testing::FakeMeshSource {
 public:
  void WhyNotReady(Done<std::string> done) override { kept_.push_back(std::move(done)); }

 private:
  std::vector<Done<std::string>> kept_;
};

class HangingSite : public testing::SiteFixture {
 protected:
  MeshSource* source() override { return &hanging_; }
  Hanging hanging_;
};

TEST_F(HangingSite, IsNotLive) {
  const httplib::Response answer = Get("/livez");
  EXPECT_EQ(answer.status, 503);
  EXPECT_THAT(answer.body, HasSubstr("has not answered for 5 s"));
}

}  // namespace
}  // namespace weightmesh

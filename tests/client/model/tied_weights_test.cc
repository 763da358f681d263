// Tensors that share memory. If they share all of it, they are tied and count as one parameter. If
// they share a part, they are refused.
#include <gtest/gtest.h>

#include <string>
#include <vector>

#include "client/include/weightmesh/weightmesh.h"
#include "tests/client/fake_daemon.h"
#include "tests/client/test_model.h"

namespace weightmesh::client {
namespace {

constexpr uint64_t kShape[] = {6, 5};
constexpr uint64_t kTransposed[] = {5, 6};
constexpr uint64_t kBody[] = {100};

// An embedding and an output layer that share `table`, and `body` between them.
class TiedWeightsTest : public testing::Test {
 protected:
  TiedWeightsTest() {
    // Some tests attach tensors that begin inside one of these, and end behind it.
    for (std::vector<float>* weights : {&table_, &body_, &head_}) weights->reserve(200);
    options_.socket_path = daemon_.socket_path().c_str();
    options_.run_id = "run";
    options_.segments = 2;
    daemon_.on_collect = [this](uint64_t round) {
      for (uint32_t k = 0; k < 2; ++k) {
        daemon_.Deliver(k, 0, round, 5, std::vector<float>(160, 3.0f));
      }
      return true;
    };
  }
  ~TiedWeightsTest() override { weightmesh_detach(handle_); }

  weightmesh_status Attach(const std::vector<float*>& data) {
    weightmesh_detach(handle_);
    return weightmesh_attach(&options_, tensors_.data(), WeightsOf(data), &handle_);
  }
  weightmesh_status Exchange(const std::vector<float*>& data) {
    return weightmesh_exchange(handle_, WeightsOf(data), nullptr);
  }
  void ExpectNamed(const char* a, const char* b) const {
    const std::string message = weightmesh_message(handle_);
    EXPECT_NE(message.find(a), std::string::npos) << message;
    EXPECT_NE(message.find(b), std::string::npos) << message;
  }

  FakeDaemon daemon_;
  std::vector<float> table_ = std::vector<float>(30, 1.0f);
  std::vector<float> body_ = std::vector<float>(100, 1.0f);
  std::vector<float> head_ = std::vector<float>(30, 1.0f);
  std::vector<weightmesh_tensor> tensors_ = {{"embedding", kShape, 2, 0, 0, {}},
                                             {"body", kBody, 1, 0, 0, {}},
                                             {"head", kTransposed, 2, 0, 0, {}}};
  weightmesh_options options_ = WEIGHTMESH_INIT(weightmesh_options);
  weightmesh_handle* handle_ = nullptr;
};

TEST_F(TiedWeightsTest, AreOneParameterWhichIsMixedOnce) {
  const std::vector<float*> tied = {table_.data(), body_.data(), table_.data()};
  ASSERT_EQ(Attach(tied), WEIGHTMESH_OK) << weightmesh_message(handle_);
  const attach::AttachRequest& request = daemon_.request();
  ASSERT_EQ(request.tensors.size(), 3u);
  EXPECT_EQ(request.tensors[0].tied_to, 0u);
  EXPECT_EQ(request.tensors[1].tied_to, 0u);
  EXPECT_EQ(request.tensors[2].tied_to, 1u);
  EXPECT_EQ(request.segment_bounds, (std::vector<uint64_t>{0, 65, 130}));
  ASSERT_EQ(Exchange(tied), WEIGHTMESH_OK) << weightmesh_message(handle_);
  EXPECT_EQ(table_, std::vector<float>(30, 2.0f));
  EXPECT_EQ(body_, std::vector<float>(100, 2.0f));
}

TEST_F(TiedWeightsTest, MayMoveTogether) {
  ASSERT_EQ(Attach({table_.data(), body_.data(), table_.data()}), WEIGHTMESH_OK);
  std::vector<float> moved = table_;
  ASSERT_EQ(Exchange({moved.data(), body_.data(), moved.data()}), WEIGHTMESH_OK)
      << weightmesh_message(handle_);
  EXPECT_EQ(moved, std::vector<float>(30, 2.0f));
  EXPECT_EQ(table_, std::vector<float>(30, 1.0f));
}

TEST_F(TiedWeightsTest, MustStayTied) {
  ASSERT_EQ(Attach({table_.data(), body_.data(), table_.data()}), WEIGHTMESH_OK);
  EXPECT_EQ(Exchange({table_.data(), body_.data(), head_.data()}), WEIGHTMESH_INVALID);
  ExpectNamed("'embedding'", "'head'");
  EXPECT_EQ(body_, std::vector<float>(100, 1.0f));
}

TEST_F(TiedWeightsTest, MustBeTiedAtTheAttach) {
  ASSERT_EQ(Attach({table_.data(), body_.data(), head_.data()}), WEIGHTMESH_OK);
  EXPECT_EQ(daemon_.request().segment_bounds.back(), 160u);
  EXPECT_EQ(Exchange({table_.data(), body_.data(), table_.data()}), WEIGHTMESH_INVALID);
  ExpectNamed("'embedding'", "'head'");
  EXPECT_EQ(table_, std::vector<float>(30, 1.0f));
}

TEST_F(TiedWeightsTest, MemoryThatIsSharedInPartIsInvalidAndNamed) {
  EXPECT_EQ(Attach({table_.data(), body_.data(), body_.data() + 70}), WEIGHTMESH_INVALID);
  ExpectNamed("'body'", "'head'");
  EXPECT_EQ(Attach({table_.data(), body_.data(), body_.data()}), WEIGHTMESH_INVALID);
  ExpectNamed("'body'", "'head'");
  EXPECT_EQ(Attach({body_.data() + 99, body_.data(), table_.data()}), WEIGHTMESH_INVALID);
  ExpectNamed("'body'", "'embedding'");
  ASSERT_EQ(Attach({table_.data(), body_.data(), head_.data()}), WEIGHTMESH_OK);
  EXPECT_EQ(Exchange({table_.data(), body_.data(), table_.data() + 29}), WEIGHTMESH_INVALID);
  ExpectNamed("'embedding'", "'head'");
  EXPECT_EQ(Exchange({head_.data(), body_.data(), table_.data()}), WEIGHTMESH_OK)
      << "two tensors that changed places: " << weightmesh_message(handle_);
}

TEST_F(TiedWeightsTest, OfTwoKindsAreInvalidAndNamed) {
  tensors_[2].kind = WEIGHTMESH_STATISTIC;
  EXPECT_EQ(Attach({table_.data(), body_.data(), table_.data()}), WEIGHTMESH_INVALID);
  ExpectNamed("'embedding'", "'head'");
}

}  // namespace
}  // namespace weightmesh::client

// Tests structs whose `struct_size` is larger than the library's own, or impossible.
#include <gtest/gtest.h>

#include <cstddef>
#include <cstring>
#include <string>

#include "client/include/weightmesh/weightmesh.h"
#include "tests/client/fake_daemon.h"
#include "tests/client/test_model.h"

namespace weightmesh::client {
namespace {

// A `Struct` with extra memory behind it.
template <typename Struct>
struct Roomy {
  explicit Roomy(char fill) { std::memset(bytes, fill, sizeof bytes); }
  Struct* get() { return reinterpret_cast<Struct*>(bytes); }
  // Whether all bytes from `first` to before `last` are `value`.
  bool Are(char value, size_t first, size_t last) const {
    for (size_t i = first; i < last; ++i) {
      if (bytes[i] != value) return false;
    }
    return true;
  }
  alignas(8) char bytes[sizeof(Struct) + 64];
};

constexpr char kRubbish = 0x5a;

class StructSizeTest : public testing::Test {
 protected:
  StructSizeTest() : model_({5, 40}, 1) {
    options_.socket_path = daemon_.socket_path().c_str();
    options_.run_id = "run";
    options_.segments = 1;
    daemon_.on_collect = [this](uint64_t round) {
      daemon_.Deliver(0, 0, round, 5, std::vector<float>(45, 0.5f));
      return true;
    };
  }
  ~StructSizeTest() override { weightmesh_detach(handle_); }

  weightmesh_status Attach(const weightmesh_options* options) {
    return weightmesh_attach(options, model_.described.data(), WeightsOf(model_.Pointers()),
                             &handle_);
  }
  weightmesh_status Exchange(weightmesh_round* result) {
    return weightmesh_exchange(handle_, WeightsOf(model_.Pointers()), result);
  }
  std::string message() const { return weightmesh_message(handle_); }

  FakeDaemon daemon_;
  TestModel model_;
  weightmesh_options options_ = WEIGHTMESH_INIT(weightmesh_options);
  weightmesh_handle* handle_ = nullptr;
};

TEST_F(StructSizeTest, LongerOptionsAreTakenUnlessTheyAskForWhatIsUnknown) {
  Roomy<weightmesh_options> later(0);
  std::memcpy(later.bytes, &options_, sizeof options_);
  later.get()->struct_size = sizeof options_ + 16;
  later.bytes[sizeof options_ + 16] = 1;  // beyond the struct
  ASSERT_EQ(Attach(later.get()), WEIGHTMESH_OK) << message();
  weightmesh_detach(handle_);
  later.bytes[sizeof options_ + 8] = 1;
  EXPECT_EQ(Attach(later.get()), WEIGHTMESH_INVALID);
  const std::string named =
      "options sets a field at byte " + std::to_string(sizeof options_ + 8) + " that libweightmesh";
  EXPECT_NE(message().find(named), std::string::npos) << message();
}

TEST_F(StructSizeTest, LongerWeightsThatSetAnUnknownFieldAreInvalid) {
  ASSERT_EQ(Attach(&options_), WEIGHTMESH_OK) << message();
  const WeightsOf weights(model_.Pointers());
  Roomy<weightmesh_weights> other(kRubbish);
  std::memcpy(other.bytes, weights, sizeof(weightmesh_weights));
  other.get()->struct_size = sizeof(weightmesh_weights) + 8;
  EXPECT_EQ(weightmesh_exchange(handle_, other.get(), nullptr), WEIGHTMESH_INVALID);
  EXPECT_NE(message().find("weights sets a field"), std::string::npos) << message();
}

TEST_F(StructSizeTest, TheUnknownPartOfALongerResultIsZero) {
  ASSERT_EQ(Attach(&options_), WEIGHTMESH_OK) << message();
  Roomy<weightmesh_round> later(kRubbish);
  const size_t size = sizeof(weightmesh_round) + 16;
  later.get()->struct_size = size;
  ASSERT_EQ(Exchange(later.get()), WEIGHTMESH_OK) << message();
  EXPECT_EQ(later.get()->struct_size, size);
  EXPECT_EQ(later.get()->round, 1u);
  EXPECT_TRUE(later.Are(0, sizeof(weightmesh_round), size));
  EXPECT_TRUE(later.Are(kRubbish, size, sizeof later.bytes));
}

TEST_F(StructSizeTest, AnImpossibleSizeIsInvalidAndNothingIsDone) {
  ASSERT_EQ(Attach(&options_), WEIGHTMESH_OK) << message();
  const std::vector<float> before = model_.Flat();
  for (const size_t size : {size_t{0}, size_t{8}, sizeof(weightmesh_round) - 1, size_t{1} << 40}) {
    weightmesh_round result = {};
    result.struct_size = size;
    EXPECT_EQ(Exchange(&result), WEIGHTMESH_INVALID) << size;
    EXPECT_NE(message().find("result.struct_size is " + std::to_string(size)), std::string::npos)
        << message();
  }
  EXPECT_EQ(model_.Flat(), before);
  EXPECT_TRUE(daemon_.Commands().empty());
}

}  // namespace
}  // namespace weightmesh::client

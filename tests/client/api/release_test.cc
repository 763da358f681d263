// Trainers that were built with the header of another release. Structs of an earlier release may be
// shorter, and those of a later one longer.
#include <gtest/gtest.h>

#include <cstddef>
#include <cstring>
#include <string>

#include "client/include/weightmesh/weightmesh.h"
#include "tests/client/fake_daemon.h"
#include "tests/client/test_model.h"

extern "C" int train_as_released(const char* socket_path);  // released/trainer.c
// released/early_trainer.c
extern "C" const char* enter_as_early(int how, weightmesh_handle* handle);

namespace weightmesh::client {
namespace {

// A `Struct` with extra memory behind it, as in a later release.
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

class ReleaseTest : public testing::Test {
 protected:
  ReleaseTest() : model_({5, 40}, 1) {
    options_.socket_path = daemon_.socket_path().c_str();
    options_.run_id = "run";
    options_.segments = 1;
    daemon_.on_collect = [this](uint64_t round) {
      daemon_.Deliver(0, 0, round, 5, std::vector<float>(45, 0.5f));
      return true;
    };
  }
  ~ReleaseTest() override { weightmesh_detach(handle_); }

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

TEST_F(ReleaseTest, ATrainerOfRelease01IsServed) {
  daemon_.on_collect = [this](uint64_t round) {
    daemon_.Deliver(0, 0, round, 5, {3, 3, 3, 3, 0});
    return true;
  };
  EXPECT_EQ(train_as_released(daemon_.socket_path().c_str()), 0);
}

TEST_F(ReleaseTest, ATrainerFromBeforeRelease01IsToldWhatToDo) {
  auto* const rubbish = reinterpret_cast<weightmesh_handle*>(&options_);
  for (const int how : {0, 1, 2}) {
    for (weightmesh_handle* const handle : {handle_, rubbish}) {
      const char* const told = enter_as_early(how, handle);
      ASSERT_NE(told, nullptr) << how;
      EXPECT_NE(std::strstr(told, "before release 0.1"), nullptr) << told;
      EXPECT_NE(std::strstr(told, "client/COMPATIBILITY.md"), nullptr) << told;
    }
  }
  EXPECT_EQ(Attach(&options_), WEIGHTMESH_OK) << message();
}

TEST_F(ReleaseTest, OptionsThatAnEarlierReleaseLackedHaveTheirDefaults) {
  Roomy<weightmesh_options> earlier(kRubbish);
  const size_t known = offsetof(weightmesh_options, staleness_rounds_max);
  options_.mode = WEIGHTMESH_ASYNC;
  std::memcpy(earlier.bytes, &options_, known);
  earlier.get()->struct_size = known;
  ASSERT_EQ(Attach(earlier.get()), WEIGHTMESH_OK) << message();
  EXPECT_EQ(daemon_.request().staleness_rounds_max, 8u);
}

TEST_F(ReleaseTest, OptionsOfALaterReleaseAreTakenUnlessTheyAskForWhatIsUnknown) {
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

TEST_F(ReleaseTest, WeightsMayBeShorterOrLonger) {
  ASSERT_EQ(Attach(&options_), WEIGHTMESH_OK) << message();
  const WeightsOf weights(model_.Pointers());
  Roomy<weightmesh_weights> other(kRubbish);
  std::memcpy(other.bytes, weights, sizeof(weightmesh_weights));
  other.get()->stream = &other;  // beyond the struct
  other.get()->struct_size = offsetof(weightmesh_weights, stream);
  EXPECT_EQ(weightmesh_exchange(handle_, other.get(), nullptr), WEIGHTMESH_OK) << message();
  other.get()->stream = nullptr;
  other.get()->struct_size = sizeof(weightmesh_weights) + 8;
  EXPECT_EQ(weightmesh_exchange(handle_, other.get(), nullptr), WEIGHTMESH_INVALID);
  EXPECT_NE(message().find("weights sets a field"), std::string::npos) << message();
}

TEST_F(ReleaseTest, AShorterResultIsFilledInAsFarAsItReaches) {
  ASSERT_EQ(Attach(&options_), WEIGHTMESH_OK) << message();
  Roomy<weightmesh_round> earlier(kRubbish);
  const size_t known = offsetof(weightmesh_round, difference_squared);
  earlier.get()->struct_size = known;
  ASSERT_EQ(Exchange(earlier.get()), WEIGHTMESH_OK) << message();
  EXPECT_EQ(earlier.get()->struct_size, known);
  EXPECT_EQ(earlier.get()->pulls[WEIGHTMESH_ARRIVED], 1u);
  EXPECT_TRUE(earlier.Are(kRubbish, known, sizeof earlier.bytes));
}

TEST_F(ReleaseTest, TheUnknownPartOfALongerResultIsZero) {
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

TEST_F(ReleaseTest, AStructSizeThatNoReleaseHasIsInvalidAndNothingIsDone) {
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

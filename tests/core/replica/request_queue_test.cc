// RequestQueue behaves like a std::deque, and finds a request without looking at the others.
#include "daemon/core/source/request_queue.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <deque>
#include <vector>

#include "daemon/core/base/hash.h"

namespace weightmesh {
namespace {

uint64_t looks = 0;  // how often a queue has looked at a request

// A peer that counts how often it is compared.
struct CountedPeer {
  NodeId node;
  operator NodeId() const {
    ++looks;
    return node;
  }
};

struct Item {
  struct {
    CountedPeer peer;
    RequestId request_id{};
  } request;
  uint64_t number = 0;
};

Item ItemOf(uint64_t id, uint64_t number = 0) {
  Item item;
  item.request.peer.node = NodeId{1, id % 3};
  item.request.request_id = RequestId{id};
  item.number = number;
  return item;
}

std::vector<uint64_t> NumbersIn(RequestQueue<Item>& queue) {
  std::vector<uint64_t> numbers;
  queue.EraseIf([&](const Item& item) {
    numbers.push_back(item.number);
    return false;
  });
  return numbers;
}

TEST(RequestQueue, BehavesLikeADeque) {
  CounterRng rng(1);
  RequestQueue<Item> queue;
  std::deque<uint64_t> deque;  // ids of the requests
  for (uint64_t step = 1; step < 20'000; ++step) {
    const uint64_t draw = rng.Below(20);
    if (draw < 10 || deque.empty()) {
      queue.push_back(ItemOf(step, step));
      deque.push_back(step);
    } else if (draw < 16) {
      ASSERT_EQ(queue.front().number, deque.front());
      queue.pop_front();
      deque.pop_front();
    } else if (draw < 19) {
      const auto place = deque.begin() + static_cast<std::ptrdiff_t>(rng.Below(deque.size()));
      const std::optional<Item> taken = queue.Take(NodeId{1, *place % 3}, RequestId{*place});
      ASSERT_TRUE(taken.has_value());
      ASSERT_EQ(taken->number, *place);
      deque.erase(place);
    } else if (rng.Below(100) == 0) {
      const auto is_odd = [](uint64_t number) { return number % 2 == 1; };
      queue.EraseIf([&](const Item& item) { return is_odd(item.number); });
      std::erase_if(deque, is_odd);
    }
    ASSERT_EQ(queue.empty(), deque.empty());
    ASSERT_EQ(queue.size(), deque.size());
    if (step % 100 == 0) {
      ASSERT_EQ(NumbersIn(queue), std::vector<uint64_t>(deque.begin(), deque.end()));
    }
  }
}

TEST(RequestQueue, TakingAMissingRequestFails) {
  RequestQueue<Item> queue;
  queue.push_back(ItemOf(1));
  EXPECT_FALSE(queue.Take(NodeId{1, 1}, RequestId{2}).has_value());
  EXPECT_FALSE(queue.Take(NodeId{1, 2}, RequestId{1}).has_value());
  EXPECT_TRUE(queue.Take(NodeId{1, 1}, RequestId{1}).has_value());
  EXPECT_FALSE(queue.Take(NodeId{1, 1}, RequestId{1}).has_value());
  EXPECT_TRUE(queue.empty());
}

TEST(RequestQueue, TwoRequestsMayHaveOneId) {
  RequestQueue<Item> queue;
  queue.push_back(ItemOf(1, 10));
  queue.push_back(ItemOf(1, 11));
  queue.pop_front();
  EXPECT_EQ(queue.Take(NodeId{1, 1}, RequestId{1})->number, 11u);
  queue.push_back(ItemOf(1, 12));
  queue.push_back(ItemOf(1, 13));
  EXPECT_EQ(queue.Take(NodeId{1, 1}, RequestId{1})->number, 13u);
  EXPECT_EQ(NumbersIn(queue), std::vector<uint64_t>{12});
  queue.pop_front();
  EXPECT_TRUE(queue.empty());
}

// A reader that gives up a round cancels the pull of each segment, so this must be fast.
TEST(RequestQueue, TakingARequestLooksAtNoOther) {
  constexpr uint64_t kRequests = 16 * 4096;
  RequestQueue<Item> queue;
  for (uint64_t id = 0; id < kRequests; ++id) queue.push_back(ItemOf(id));
  looks = 0;
  for (uint64_t id = kRequests; id-- > 0;) {
    ASSERT_TRUE(queue.Take(NodeId{1, id % 3}, RequestId{id}).has_value());
  }
  EXPECT_LE(looks, 2 * kRequests);
}

}  // namespace
}  // namespace weightmesh

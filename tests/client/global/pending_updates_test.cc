// Tests which updates a site's delegate puts into one sum for the segment's owner.
//
// After a network partition, a *merge* update holds the training of one side. The owner may have to
// drop it, and with it the whole sum.
#include "client/src/sync/global/exchange/pending_updates.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

namespace weightmesh::client::global::pending_updates_test {
namespace {

using ::testing::UnorderedElementsAre;

class DelegateWithAMerge : public ::testing::Test {
 protected:
  void Add(PeerId from, UpdateMessage update, uint8_t flags = 0) {
    Code code;
    AddPiece(layout_.segments[0].pieces[0], /*bits=*/8, flags, /*scalar=*/0, &code);
    update.code = std::make_shared<const Code>(std::move(code));
    update.tags = {{.sender = static_cast<uint32_t>(from), .number = 1}};
    pending_.Add(from, {.update = std::move(update), .senders = {from}});
  }

  std::vector<PeerId> NextSum() {
    std::vector<PeerId> senders;
    for (const PendingUpdates::Held* held : pending_.ChooseTraining(/*site=*/1))
      senders.push_back(held->senders.front());
    return senders;
  }

  const Layout layout_{std::vector<TensorShape>{{.parameters = 16}}, /*replicas=*/1};
  GlobalModel model_{&layout_};
  Context context_{&model_, /*self=*/1};
  PendingUpdates pending_{&context_};
};

TEST_F(DelegateWithAMerge, KeepsOtherUpdatesForItsNextSum) {
  Add(1, {.is_merge = true});
  Add(2, {});
  Add(3, {.sets_weights = true});
  EXPECT_THAT(NextSum(), UnorderedElementsAre(1));
  Add(4, {.sets_weights = true}, kReset);
  EXPECT_THAT(NextSum(), UnorderedElementsAre(1));
  pending_.Forget(1);
  EXPECT_THAT(NextSum(), UnorderedElementsAre(2, 3, 4));
}

TEST_F(DelegateWithAMerge, DoesNotSeparateUpdatesThatSetWeights) {
  Add(1, {.sets_weights = true, .is_merge = true});
  Add(2, {});
  Add(3, {.sets_weights = true});
  EXPECT_THAT(NextSum(), UnorderedElementsAre(1, 3));
}

}  // namespace
}  // namespace weightmesh::client::global::pending_updates_test

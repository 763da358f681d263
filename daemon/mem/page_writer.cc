// Writes the daemon's words of the control page.
#include "daemon/mem/page_writer.h"

#include <algorithm>
#include <bit>

#include "daemon/core/base/check.h"
#include "proto/run_scalars.h"
#include "proto/steering.h"

namespace weightmesh {
namespace {

uint64_t CeilMicroseconds(absl::Duration duration) {
  return static_cast<uint64_t>(
      std::max<int64_t>(0, absl::ToInt64Microseconds(absl::Ceil(duration, absl::Microseconds(1)))));
}

}  // namespace

void PageWriter::Update(const UpdatePage& update) {
  if (control_page::StepPage* const steps = arena_->step_page()) {
    for (size_t k = 0; k < kMarks; ++k) {
      steps->marks[k].store(update.heard.marks[k], std::memory_order_release);
    }
    steps->lineage.store(update.heard.lineage, std::memory_order_release);
    steps->step.store(update.heard.step, std::memory_order_release);
    steps->round.store(update.heard.round, std::memory_order_release);
    steps->keeps_weights.store(update.keeps_weights ? 1 : 0, std::memory_order_release);
    steps->invitation.store(update.invitation, std::memory_order_release);
    for (size_t k = kPackedNameWords; k-- > 0;) {
      steps->waiter[k].store(update.waiter[k], std::memory_order_release);
    }
  }
  control_page::ControlPage* const page = arena_->page();
  steering::PutRequest(update.request, page);
  page->publish_wait_us.store(CeilMicroseconds(update.publish_wait), std::memory_order_release);
  page->collect_wait_us.store(CeilMicroseconds(update.collect_wait), std::memory_order_release);
  page->view_replicas.store(update.view_replicas, std::memory_order_release);
  page->mesh_newest_round.store(Value(update.newest_round), std::memory_order_release);
  page->active_from.store(Value(update.active_from), std::memory_order_release);
  page->leaves_at.store(Value(update.leaves_at), std::memory_order_release);
  page->agreed_distance_bits.store(std::bit_cast<uint64_t>(update.agreed_distance),
                                   std::memory_order_release);
  page->agreed_replicas.store(update.agreed_replicas, std::memory_order_release);
  page->all_have_met.store(update.all_have_met ? 1 : 0, std::memory_order_release);
  page->is_outdated.store(update.is_outdated ? 1 : 0, std::memory_order_release);
  page->is_apart.store(update.is_apart ? 1 : 0, std::memory_order_release);
  page->donor.store(update.donor, std::memory_order_release);
  page->weights_invitation.store(update.weights_invitation, std::memory_order_release);
  page->busy_us.store(CeilMicroseconds(update.busy_time), std::memory_order_release);
  page->agreed_at.store(Value(update.agreed_at), std::memory_order_release);
  page->rejoins.store(update.rejoins ? 1 : 0, std::memory_order_release);
  page->next_round.store(Value(update.next_round), std::memory_order_release);
  page->meeting_result.store(ConsensusOutcomeWord(update.meeting), std::memory_order_release);
  page->agreed_step.store(update.agreed_step, std::memory_order_release);
  page->meetings.store(update.meetings, std::memory_order_release);
  page->transfer_us.store(CeilMicroseconds(update.transfer_time), std::memory_order_release);
  page->shortfall.store(ShortfallWord(update.shortfall), std::memory_order_release);
  page->bytes_due.store(update.bytes_due, std::memory_order_release);
  page->bytes_landed.store(update.bytes_landed, std::memory_order_release);
  page->moving_pulses.store(update.moving_pulses, std::memory_order_release);
  page->pulses.store(update.pulses, std::memory_order_release);
  page->copy_tag.store(update.copy_tag, std::memory_order_release);
  page->copy_task.store(update.copy_task, std::memory_order_release);
  page->deferrals.store(update.deferrals, std::memory_order_release);
}

void PageWriter::WriteRunScalars(absl::Span<const RunScalar> means) {
  control_page::RunScalarTable table(arena_->page());
  for (size_t row = 0; row < control_page::kScalarsMax; ++row) {
    if (row < means.size()) {
      table.Put(row, means[row].name, {means[row].mean, means[row].replicas});
    } else {
      table.Clear(row);
    }
  }
}

void PageWriter::WriteCollected(Round round, absl::Span<const FrozenSegment> segments, double alpha,
                                TreeDelivery tree) {
  const absl::Span<control_page::CollectedSegment> rows = arena_->collected();
  WEIGHTMESH_CHECK(segments.size() == rows.size(), "a collect must have a row for each pull");
  for (size_t i = 0; i < rows.size(); ++i) {
    const FrozenSegment& frozen = segments[i];
    rows[i] = {.delivered = frozen.delivered ? 1u : 0u,
               .outcome = static_cast<uint32_t>(frozen.outcome),
               .buffer = frozen.buffer,
               .source_site = static_cast<uint8_t>(frozen.source_site),
               .halvings = frozen.halvings,
               .source_round = Value(frozen.source_round),
               .source_high = frozen.source.high,
               .source_low = frozen.source.low};
  }
  arena_->page()->alpha_bits.store(std::bit_cast<uint64_t>(alpha), std::memory_order_release);
  arena_->page()->tree_delivery.store(TreeDeliveryWord(tree), std::memory_order_release);
  arena_->page()->collected_round.store(Value(round), std::memory_order_release);
}

}  // namespace weightmesh

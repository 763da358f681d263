// The C functions through which the ranks of `weightmesh run --ddp` use a Dealer
// (dealing/dealer.h). They are no part of the public interface: _native/dealer.py is their only
// caller. Lists travel as bytes, with 8 for each number. The bytes of a result stay valid until the
// next call on the same handle.
#include <cstring>
#include <new>
#include <string>
#include <string_view>
#include <vector>

#include "client/src/dealing/codec.h"
#include "client/src/dealing/dealer.h"

namespace weightmesh::client {

struct Bytes {
  const char* data;
  size_t size;

  std::string_view text() const { return {data, size}; }
  template <typename Element>
  std::vector<Element> As() const {
    std::vector<Element> elements(size / sizeof(Element));
    text().copy(reinterpret_cast<char*>(elements.data()), elements.size() * sizeof(Element));
    return elements;
  }
};

struct DealerHandle {
  Bytes Return(std::string bytes) {
    result = std::move(bytes);
    return {result.data(), result.size()};
  }
  Bytes Return(const std::vector<uint64_t>& numbers) {
    return Return(
        {reinterpret_cast<const char*>(numbers.data()), numbers.size() * sizeof(uint64_t)});
  }

  Dealer dealer;
  std::vector<collective::MachineProgress> view = {};
  std::string result = {};
};

namespace {

// `numbers` has the passes, the batches of an epoch, the steps, and then each machine's ranks.
JobShape ReadShape(Bytes numbers) {
  const auto all = numbers.As<uint64_t>();
  return {{all.begin() + 3, all.end()}, all[0], all[1], all[2]};
}

}  // namespace

#pragma GCC visibility push(default)
extern "C" {

// `ledger` is empty, or a result of weightmesh_dealer_ledger.
DealerHandle* weightmesh_dealer_found(Bytes shape, uint64_t node_rank, uint64_t step, Bytes members,
                                      Bytes ledger) noexcept {
  const JobShape job = ReadShape(shape);
  const auto nodes = members.As<uint64_t>();
  auto numbers = ledger.As<uint64_t>();
  numbers.resize(std::max<size_t>(numbers.size(), 1));
  const auto state = Dealer::Found(job, step, std::vector<uint32_t>(nodes.begin(), nodes.end()),
                                   std::span(numbers).subspan(1), numbers[0]);
  return new (std::nothrow) DealerHandle{Dealer(job, node_rank, step, state, /*is_new=*/false)};
}

// Returns null unless `state` is a result of weightmesh_dealer_state for the same job.
DealerHandle* weightmesh_dealer_join(Bytes shape, uint64_t node_rank, uint64_t step,
                                     Bytes state) noexcept {
  const JobShape job = ReadShape(shape);
  const auto decoded = DecodeState(state.text(), job.ranks.size());
  if (!decoded) return nullptr;
  return new (std::nothrow) DealerHandle{Dealer(job, node_rank, step, *decoded, /*is_new=*/true)};
}

void weightmesh_dealer_free(DealerHandle* handle) noexcept { delete handle; }

Bytes weightmesh_dealer_state(DealerHandle* handle) noexcept {
  return handle->Return(Encode(handle->dealer.state()));
}

// Returns the hand of that step. With `takes`, the script begins the step at `busy_us`.
Bytes weightmesh_dealer_share(DealerHandle* handle, uint64_t step, bool takes, uint64_t busy_us,
                              double* weight, bool* is_plain) noexcept {
  const Dealer::Share& share =
      takes ? handle->dealer.Take(step, busy_us) : handle->dealer.Peek(step);
  *weight = share.weight;
  *is_plain = share.is_plain;
  return handle->Return(share.hand);
}

void weightmesh_dealer_on_average(DealerHandle* handle) noexcept { handle->dealer.OnAverage(); }

// Keeps the `machines` of the daemon's answer (proto/collective.h), and returns WantsVote.
bool weightmesh_dealer_look(DealerHandle* handle, Bytes machines) noexcept {
  auto view = machines.As<collective::MachineProgress>();
  if (view.size() == handle->dealer.shape().ranks.size()) handle->view = std::move(view);
  return handle->dealer.WantsVote(handle->view);
}

Bytes weightmesh_dealer_report(DealerHandle* handle) noexcept {
  return handle->Return(Encode(handle->dealer.MakeReport(handle->view)));
}

bool weightmesh_dealer_apply(DealerHandle* handle, Bytes reports) noexcept {
  const auto decoded = DecodeReports(reports.text(), handle->dealer.shape().ranks.size());
  return decoded && handle->dealer.Apply(*decoded);
}

// Returns the number of repeated batches, and then the owed ones.
Bytes weightmesh_dealer_ledger(DealerHandle* handle, uint64_t step) noexcept {
  const Table table = handle->dealer.Ledger(step, handle->view);
  std::vector<uint64_t> numbers = {table.repeated};
  numbers.append_range(table.owed);
  return handle->Return(numbers);
}

// Returns the numbers of batches that have been read, read twice, and not read yet.
Bytes weightmesh_dealer_counts(DealerHandle* handle) noexcept {
  const JobShape& shape = handle->dealer.shape();
  const Table& table = handle->dealer.progress();
  const uint64_t due = shape.BatchesBefore(table.step) * shape.WorldSize();
  const uint64_t owed = std::min<uint64_t>(table.owed.size(), due);
  return handle->Return(std::vector<uint64_t>{due - owed, table.repeated, owed});
}

}  // extern "C"
#pragma GCC visibility pop

}  // namespace weightmesh::client

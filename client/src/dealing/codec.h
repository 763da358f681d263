// The bytes in which the ranks of a job send each other a Dealer's reports and state. The readers
// return nothing for bytes that are cut short or do not fit a job of `machines`.
#pragma once

#include <optional>
#include <string>
#include <string_view>

#include "client/src/dealing/dealer.h"

namespace weightmesh::client {

std::string Encode(const Dealer::Report& report);
std::string Encode(const Dealer::State& state);

// `bytes` has any number of reports, one after another.
std::optional<std::vector<Dealer::Report>> DecodeReports(std::string_view bytes, size_t machines);
std::optional<Dealer::State> DecodeState(std::string_view bytes, size_t machines);

}  // namespace weightmesh::client

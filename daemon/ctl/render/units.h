// Numbers, times and ids in a form that is easy to read. Pure.
#pragma once

#include <cstdint>
#include <string>

#include "proto/weightmesh/v1/mesh.pb.h"

namespace weightmesh::ctl {

// The first 8 hexadecimal digits, or "-" for an empty id.
std::string ShortId(const std::string& id);

// "17 B", "1.50 KiB", "3.00 MiB".
std::string FormatBytes(double bytes);
// "850 µs", "1.54 ms", "2.50 s", "62.0 min", "26.1 h".
std::string FormatMicroseconds(double microseconds);
// "90.0 %"; "-" if `whole` is 0.
std::string FormatShare(uint64_t part, uint64_t whole);
// Four significant digits: "0.0125", "1.5e-09".
std::string FormatNumber(double value);

// The name without its prefix, in lower case: "hash_cycle" for SCHEDULE_HASH_CYCLE. "unknown" for
// an empty name.
std::string EnumWord(const std::string& name, const std::string& prefix);

// The median, interpolated linearly inside its bucket; 0 for an empty histogram.
double Median(const v1::Histogram& histogram);
double Mean(const v1::Histogram& histogram);

}  // namespace weightmesh::ctl

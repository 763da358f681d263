// Processor time and memory of a running process, from /proc.
#pragma once

#include <sys/types.h>

#include <cstdint>
#include <string>

namespace weightmesh::bench {

// Processor time of all threads. NaN when there is no such process.
double CpuSeconds(pid_t pid);

// A field of /proc/PID/status that is given in kB ("VmRSS"), in bytes. 0 when there is none.
uint64_t StatusBytes(pid_t pid, const std::string& field);

// The total size of the memory files (memfd) that the process has open, touched or not.
uint64_t MemoryFileBytes(pid_t pid);

}  // namespace weightmesh::bench

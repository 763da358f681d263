// The build says where the test double is.
#include "tests/process/testing/programs.h"

namespace weightmesh {

const char* const kGpuDouble = GPU_DOUBLE;

}  // namespace weightmesh

// Two functions of the public C interface (weightmesh/weightmesh.h) that return constant strings:
// the name of a status code, for logs and error messages, and the library's release. Any thread may
// call them.
#include "client/include/weightmesh/weightmesh.h"
#include "client/src/base/version.h"

const char* weightmesh_status_name(weightmesh_status status) {
  switch (status) {
    case WEIGHTMESH_OK:
      return "OK";
    case WEIGHTMESH_ALONE:
      return "ALONE";
    case WEIGHTMESH_INVALID:
      return "INVALID";
    case WEIGHTMESH_REFUSED:
      return "REFUSED";
    case WEIGHTMESH_START_TIMEOUT:
      return "START_TIMEOUT";
    case WEIGHTMESH_RESOURCES:
      return "RESOURCES";
    case WEIGHTMESH_DRAINED:
      return "DRAINED";
    case WEIGHTMESH_NO_CONSENSUS:
      return "NO_CONSENSUS";
    case WEIGHTMESH_INTERRUPTED:
      return "INTERRUPTED";
    case WEIGHTMESH_GPU_FAILED:
      return "GPU_FAILED";
  }
  return "UNKNOWN";
}

const char* weightmesh_version(void) { return weightmesh::client::kClientVersion; }

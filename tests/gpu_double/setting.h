// Setting: sets the environment variable WEIGHTMESH_GPU_DOUBLE_<name> for one scope of a test.
// These variables configure the mock CUDA driver; README.md lists them.
#pragma once

#include <cstdlib>
#include <string>

namespace weightmesh {

class Setting {
 public:
  Setting(const char* name, const char* value)
      : name_("WEIGHTMESH_GPU_DOUBLE_" + std::string(name)) {
    ::setenv(name_.c_str(), value, 1);
  }
  ~Setting() { ::unsetenv(name_.c_str()); }
  Setting(const Setting&) = delete;
  Setting& operator=(const Setting&) = delete;

 private:
  const std::string name_;
};

}  // namespace weightmesh

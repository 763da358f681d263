// Setting: sets a variable of the mock driver (README.md) while it lives.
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

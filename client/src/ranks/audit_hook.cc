// Lets a rank of `weightmesh run --ddp` watch a few of Python's audit events, such as "open".
//
// A hook that is written in Python runs for every event, and each call of id() is one. An optimizer
// raises several for each tensor in each step. So this hook picks the wanted events in C.
#include <dlfcn.h>

#include <algorithm>
#include <cstddef>
#include <string>
#include <string_view>
#include <vector>

namespace weightmesh::client {
namespace {

// The library does not link to Python, so it finds the interpreter's functions by their names.
template <typename Function>
Function* Find(const char* name) {
  return reinterpret_cast<Function*>(dlsym(RTLD_DEFAULT, name));
}

using OnEvent = int(const char* event, void* arguments, void* hook);

struct Hook {
  std::vector<std::string> events;
  void* function = nullptr;
  void* (*call)(void*, const char*,
                ...) = Find<void*(void*, const char*, ...)>("PyObject_CallFunction");
  void (*release)(void*) = Find<void(void*)>("Py_DecRef");
  void* (*present_interpreter)() = Find<void*()>("PyInterpreterState_Get");
  void* interpreter = present_interpreter();  // the only one that may call `function`
};

// Returns -1 if the function has raised an exception, which Python then passes on.
int Filter(const char* event, void* arguments, void* context) {
  const Hook& hook = *static_cast<const Hook*>(context);
  if (!std::ranges::contains(hook.events, std::string_view(event))) return 0;
  if (hook.present_interpreter() != hook.interpreter) return 0;
  void* const result = hook.call(hook.function, "sO", event, arguments);
  hook.release(result);
  return result == nullptr ? -1 : 0;
}

}  // namespace
}  // namespace weightmesh::client

// As sys.addaudithook(function), but only for these events. The caller must hold the GIL. It is no
// part of the public C interface.
extern "C" __attribute__((visibility("default"))) void weightmesh_add_audit_hook(
    void* function, const char* const* events, size_t count) {
  using namespace weightmesh::client;  // NOLINT(google-build-using-namespace)
  // Python cannot remove a hook, so both live as long as the process.
  Find<void(void*)>("Py_IncRef")(function);
  auto* const hook = new Hook{.events = {events, events + count}, .function = function};
  Find<int(OnEvent*, void*)>("PySys_AddAuditHook")(Filter, hook);
}

// A library calls another one's function through an entry of its global offset table, and one of
// its relocations names that entry. See elf(5).
#include "client/src/ranks/imports.h"

#include <elf.h>
#include <link.h>
#include <sys/mman.h>
#include <unistd.h>

#include <cstddef>
#include <cstdint>
#include <span>

namespace weightmesh::client {
namespace {

struct Redirection {
  std::string_view library;
  std::string_view name;
  void* replacement;
};

template <typename T>
T* At(uintptr_t address) {
  return reinterpret_cast<T*>(address);  // NOLINT(performance-no-int-to-ptr): ELF holds addresses
}

Elf64_Phdr Segment(const dl_phdr_info& library, uint32_t type) {
  for (const Elf64_Phdr& each : std::span(library.dlpi_phdr, library.dlpi_phnum)) {
    if (each.p_type == type) return each;
  }
  return {};
}

// An entry of the dynamic section, or 0. The loader has made the addresses there absolute.
uintptr_t Dynamic(const dl_phdr_info& library, int64_t tag) {
  const auto* entry = At<const Elf64_Dyn>(library.dlpi_addr + Segment(library, PT_DYNAMIC).p_vaddr);
  while (entry->d_tag != tag && entry->d_tag != DT_NULL) ++entry;
  return entry->d_tag == tag ? entry->d_un.d_val : 0;
}

// The loader has made the whole pages of the segment GNU_RELRO read-only, and they stay so.
bool Write(const dl_phdr_info& library, uintptr_t entry, void* value) {
  const Elf64_Phdr sealed = Segment(library, PT_GNU_RELRO);
  const auto page_bytes = static_cast<uintptr_t>(sysconf(_SC_PAGESIZE));
  const uintptr_t page = entry / page_bytes * page_bytes;
  const uintptr_t first = library.dlpi_addr + sealed.p_vaddr;
  const bool is_sealed = entry >= first && page + page_bytes <= first + sealed.p_memsz;
  if (is_sealed && mprotect(At<void>(page), page_bytes, PROT_READ | PROT_WRITE) != 0) return false;
  *At<void*>(entry) = value;
  return !is_sealed || mprotect(At<void>(page), page_bytes, PROT_READ) == 0;
}

bool RedirectIn(const dl_phdr_info& library, const Redirection& wanted, int64_t table_tag,
                int64_t bytes_tag) {
  const auto* symbols = At<const Elf64_Sym>(Dynamic(library, DT_SYMTAB));
  const char* names = At<const char>(Dynamic(library, DT_STRTAB));
  for (const Elf64_Rela& each : std::span(At<const Elf64_Rela>(Dynamic(library, table_tag)),
                                          Dynamic(library, bytes_tag) / sizeof(Elf64_Rela))) {
    const Elf64_Sym& symbol = symbols[ELF64_R_SYM(each.r_info)];
    if (symbol.st_shndx != SHN_UNDEF || wanted.name != names + symbol.st_name) continue;
    if (!Write(library, library.dlpi_addr + each.r_offset, wanted.replacement)) return false;
  }
  return true;
}

// Returns 1 to end the walk over the libraries with a failure.
int Visit(dl_phdr_info* library, size_t /*size*/, void* context) {
  const auto& wanted = *static_cast<const Redirection*>(context);
  const std::string_view path = library->dlpi_name;
  if (!path.substr(path.rfind('/') + 1).starts_with(wanted.library)) return 0;
  // The second table has the calls of a library that was compiled with -fno-plt.
  const bool is_done = RedirectIn(*library, wanted, DT_JMPREL, DT_PLTRELSZ) &&
                       RedirectIn(*library, wanted, DT_RELA, DT_RELASZ);
  return is_done ? 0 : 1;
}

}  // namespace

bool RedirectImport(std::string_view library, std::string_view name, void* replacement) {
  Redirection wanted{library, name, replacement};
  return dl_iterate_phdr(Visit, &wanted) == 0;
}

}  // namespace weightmesh::client

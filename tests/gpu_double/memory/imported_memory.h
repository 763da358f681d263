// ImportedMemory: GPU memory of another process, mapped as a trainer maps its snapshots.
#pragma once

#include "cuda/driver.h"
#include "cuda/snapshot_allocation.h"
#include "tests/gpu_double/gpu.h"

namespace weightmesh {

class ImportedMemory {
 public:
  // The memory is on GPU `device`. The caller keeps `descriptor`. REQUIRES: a driver.
  ImportedMemory(const CudaDriver& cuda, CUdevice device, int descriptor, size_t bytes)
      : cuda_(cuda) {
    SnapshotAllocation form;
    Check(cuda, DescribeSnapshotAllocation(cuda, device, &form));
    bytes_ = form.SizeFor(bytes);
    Check(cuda, cuda.MemImportFromShareableHandle(
                    &allocation_, reinterpret_cast<void*>(static_cast<uintptr_t>(descriptor)),
                    CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR));
    Check(cuda, cuda.MemAddressReserve(&address_, bytes_, 0, 0, 0));
    Check(cuda, cuda.MemMap(address_, bytes_, 0, allocation_, 0));
    CUmemAccessDesc access = {};
    access.location = form.properties.location;
    access.flags = CU_MEM_ACCESS_FLAGS_PROT_READWRITE;
    Check(cuda, cuda.MemSetAccess(address_, bytes_, &access, 1));
  }
  ~ImportedMemory() {
    Check(cuda_, cuda_.MemUnmap(address_, bytes_));
    Check(cuda_, cuda_.MemAddressFree(address_, bytes_));
    Check(cuda_, cuda_.MemRelease(allocation_));
  }
  ImportedMemory(const ImportedMemory&) = delete;
  ImportedMemory& operator=(const ImportedMemory&) = delete;

  CUdeviceptr address() const { return address_; }

 private:
  const CudaDriver& cuda_;
  size_t bytes_ = 0;
  CUmemGenericAllocationHandle allocation_ = 0;
  CUdeviceptr address_ = 0;
};

}  // namespace weightmesh

# The programs that the scenarios of this folder run. CTest does not run those; tests/run.sh --rdma does.
add_executable(rdma_puller puller.cc)
target_link_libraries(rdma_puller PRIVATE weightmesh_transport_ucx)
target_precompile_headers(rdma_puller REUSE_FROM weightmesh_pch)

add_executable(rdma_trainer trainer.cc)
target_link_libraries(rdma_trainer PRIVATE weightmesh)

add_custom_target(rdma_programs DEPENDS rdma_puller rdma_trainer weightmeshd weightmeshctl)

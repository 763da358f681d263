# The client: libweightmesh.so, which loads into any trainer. It links no gRPC, protobuf, Abseil or
# UCX; libstdc++ and libgcc are inside it, and only weightmesh_* can be seen from outside.

# The same objects for tests, which reach inside.
add_library(weightmesh_client_objects OBJECT
  src/api/bulk_functions.cc
  src/api/course_calls.cc
  src/api/course_functions.cc
  src/api/dealer_functions.cc
  src/api/handle_table.cc
  src/api/memory_functions.cc
  src/api/name_functions.cc
  src/api/resume_functions.cc
  src/api/transfer_functions.cc
  src/api/weightmesh.cc
  src/base/host_mapping.cc
  src/base/spare_cores.cc
  src/base/status.cc
  src/base/version.cc
  src/bulk/pipeline.cc
  src/bulk/plan.cc
  src/bulk/reduction.cc
  src/bulk/window.cc
  src/consensus/call_rules.cc
  src/consensus/consensus.cc
  src/course/course_driver.cc
  src/course/course_settings.cc
  src/course/fragment_planner.cc
  src/course/interval_choice.cc
  src/course/loss_curve.cc
  src/course/pace.cc
  src/course/save_policy.cc
  src/course/step_calls.cc
  src/course/step_pace.cc
  src/course/step_times.cc
  src/course/step_tracker.cc
  src/course/sync_planner.cc
  src/course/whole_model_planner.cc
  src/dealing/codec.cc
  src/dealing/dealer.cc
  src/dealing/table.cc
  src/entry/catch_up.cc
  src/entry/first_copy.cc
  src/entry/join_fetcher.cc
  src/entry/participation.cc
  src/entry/retry_policy.cc
  src/entry/run_connector.cc
  src/entry/start_choice.cc
  src/guards/healer.cc
  src/guards/same_data_watch.cc
  src/guards/shared_noise.cc
  src/kernels/code_kernels.cc
  src/kernels/kernels.cc
  src/link/arena_mapping.cc
  src/link/attach_channel.cc
  src/link/daemon_link.cc
  src/link/fork_lock.cc
  src/link/fork_safe_socket.cc
  src/link/mailbox.cc
  src/link/progress_caller.cc
  src/link/socket_trouble.cc
  src/link/transfer_report.cc
  src/model/attach_plan.cc
  src/model/flat_weights.cc
  src/model/tensor_plan.cc
  src/ranks/audit_hook.cc
  src/ranks/imports.cc
  src/ranks/private_ports.cc
  src/replica/attachment.cc
  src/replica/operator_link.cc
  src/replica/rounding_watch.cc
  src/replica/turn_sampler.cc
  src/replica/watches.cc
  src/round/attach.cc
  src/round/local_model.cc
  src/round/round_driver.cc
  src/round/round_guard.cc
  src/round/session.cc
  src/sync/fragments/fragment_engine.cc
  src/sync/global/exchange/consensus_exchange.cc
  src/sync/global/exchange/own_updates.cc
  src/sync/global/exchange/owner.cc
  src/sync/global/exchange/pending_updates.cc
  src/sync/global/exchange/reduction_inputs.cc
  src/sync/global/exchange/step_broadcaster.cc
  src/sync/global/format/code.cc
  src/sync/global/format/layout.cc
  src/sync/global/format/message.cc
  src/sync/global/format/record.cc
  src/sync/global/format/wire_message.cc
  src/sync/global/global_engine.cc
  src/sync/global/global_worker.cc
  src/sync/global/optimizer/clipped_mean.cc
  src/sync/global/optimizer/fresh_weights.cc
  src/sync/global/optimizer/minority_steps.cc
  src/sync/global/optimizer/momentum.cc
  src/sync/global/optimizer/orthogonalize.cc
  src/sync/global/optimizer/outer_step.cc
  src/sync/global/optimizer/piece_encoder.cc
  src/sync/global/optimizer/same_batch_detector.cc
  src/sync/global/optimizer/table_step.cc
  src/sync/global/protocol/failure_detector.cc
  src/sync/global/protocol/protocol.cc
  src/sync/global/reducers.cc
  src/sync/global/repair/join_progress.cc
  src/sync/global/repair/repair.cc
  src/sync/global/repair/repair_reply.cc
  src/sync/global/repair/request_window.cc
  src/sync/global/state/global_model.cc
  src/sync/global/state/membership.cc
  src/sync/global/state/outbox.cc
  src/sync/global/updater/consensus_window.cc
  src/sync/global/updater/load_tracker.cc
  src/sync/global/updater/passes.cc
  src/sync/global/updater/schedule.cc
  src/sync/global/updater/sync_monitor.cc
  src/sync/global/updater/update_encoder.cc
  src/sync/global/updater/update_monitor.cc
  src/sync/global/updater/update_queue.cc
  src/sync/global/updater/updater.cc
  src/sync/gossip/gossip_engine.cc
  src/sync/outer/change_watch.cc
  src/sync/outer/outer_rule.cc
  src/sync/outer/overshoot_watch.cc
  src/sync/outer/whole_model_step.cc
  src/transfer/donor.cc
  src/transfer/transfer.cc
  src/weights/fragment_plan.cc
  src/weights/host_processor.cc
  src/weights/host_streamer.cc
  src/weights/mix_pool.cc
  src/weights/piece_map.cc
  src/weights/segment_passes.cc
  src/weights/stream_ledger.cc
  src/weights/tensor_memory.cc
  src/weights/weights_digest.cc)
target_link_libraries(weightmesh_client_objects PUBLIC weightmesh_contracts Threads::Threads)
if(WEIGHTMESH_HAS_CUDA)
  target_sources(weightmesh_client_objects PRIVATE
    src/gpu/coder_trial.cc
    src/gpu/gpu.cc
    src/gpu/gpu_coder.cc
    src/gpu/gpu_mapper.cc
    src/gpu/gpu_processor.cc
    src/gpu/gpu_streamer.cc
    src/gpu/gpu_tables.cc
    src/gpu/pinned_mapper.cc
    src/gpu/shared_gpu_mapper.cc)
  target_link_libraries(weightmesh_client_objects PUBLIC weightmesh_cuda_driver)
else()
  target_sources(weightmesh_client_objects PRIVATE src/gpu/no_gpu_processor.cc)
endif()
target_include_directories(weightmesh_client_objects PUBLIC include)
set_source_files_properties(src/base/version.cc PROPERTIES
  COMPILE_DEFINITIONS WEIGHTMESH_VERSION="${PROJECT_VERSION}")
set_target_properties(weightmesh_client_objects PROPERTIES
  POSITION_INDEPENDENT_CODE ON CXX_VISIBILITY_PRESET hidden VISIBILITY_INLINES_HIDDEN ON)
# Equal bits on every CPU target, see src/kernels/kernels.h; -O3 for the vectorizer, where anything is
# optimized at all.
target_compile_options(weightmesh_client_objects PRIVATE -ffp-contract=off ${weightmesh_most_optimized})
set_source_files_properties(src/bulk/reduction.cc src/kernels/kernels.cc src/kernels/code_kernels.cc
  PROPERTIES COMPILE_OPTIONS $<$<NOT:$<CONFIG:Debug>>:-O3>)
if(CMAKE_SYSTEM_PROCESSOR MATCHES "^(x86_64|AMD64)$")
  target_sources(weightmesh_client_objects PRIVATE
    src/kernels/code_kernels_avx2.cc src/kernels/code_kernels_avx512.cc src/kernels/kernels_avx2.cc src/kernels/kernels_avx512.cc)
  set_source_files_properties(src/kernels/code_kernels_avx2.cc PROPERTIES COMPILE_OPTIONS "-O3;-mavx2;-mfma")
  set_source_files_properties(src/kernels/kernels_avx2.cc PROPERTIES COMPILE_OPTIONS "-O3;-mavx2")
  set_property(SOURCE src/kernels/kernels_avx512.cc src/kernels/code_kernels_avx512.cc PROPERTY COMPILE_OPTIONS
    -O3 -mfma -mavx512f -mavx512bw -mavx512vl -mavx512dq)
endif()
# These change no result. Without the first, g++ does not vectorize a choice between two sums. Without
# the second, a short loop may cross a cache line, which costs a publish up to a tenth of its time.
set_property(SOURCE src/kernels/kernels.cc src/kernels/kernels_avx2.cc src/kernels/kernels_avx512.cc
  src/kernels/code_kernels.cc src/kernels/code_kernels_avx2.cc src/kernels/code_kernels_avx512.cc
  APPEND PROPERTY COMPILE_OPTIONS -fno-trapping-math -falign-loops=64)

# What trainers link: target_link_libraries(trainer weightmesh), #include "weightmesh/weightmesh.hpp".
add_library(weightmesh SHARED $<TARGET_OBJECTS:weightmesh_client_objects>)
target_include_directories(weightmesh INTERFACE
  $<BUILD_INTERFACE:${CMAKE_CURRENT_SOURCE_DIR}/include> $<INSTALL_INTERFACE:include>)
target_link_options(weightmesh PRIVATE
  -Wl,--version-script=${CMAKE_CURRENT_SOURCE_DIR}/src/api/libweightmesh.map
  # Fork handlers and threads outlive no dlclose.
  -Wl,-z,nodelete)
if(WEIGHTMESH_HAS_CUDA)
  target_link_libraries(weightmesh PRIVATE weightmesh_cuda_driver)
endif()
if(NOT WEIGHTMESH_SANITIZER)
  target_link_options(weightmesh PRIVATE -static-libstdc++ -static-libgcc)
endif()
set_target_properties(weightmesh PROPERTIES
  SOVERSION 1 LINKER_LANGUAGE CXX
  LINK_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/src/api/libweightmesh.map)

# `cmake --install build/release --prefix <folder>`: the library, its headers, and what find_package(weightmesh)
# and pkg-config need. The folder may be moved later.
include(CMakePackageConfigHelpers)
install(TARGETS weightmesh EXPORT weightmesh
        LIBRARY COMPONENT library NAMELINK_COMPONENT development)
install(FILES include/weightmesh/arguments.h include/weightmesh/constants.h include/weightmesh/course.h
              include/weightmesh/retry.h include/weightmesh/transfer.h
              include/weightmesh/resume.h include/weightmesh/saving.h
              include/weightmesh/steering.h include/weightmesh/types.hpp
              include/weightmesh/weightmesh.h include/weightmesh/weightmesh.hpp
        DESTINATION ${CMAKE_INSTALL_INCLUDEDIR}/weightmesh COMPONENT development)
set(cmake_folder ${CMAKE_INSTALL_LIBDIR}/cmake/weightmesh)
install(EXPORT weightmesh NAMESPACE weightmesh:: FILE weightmesh-config.cmake
        DESTINATION ${cmake_folder} COMPONENT development)
write_basic_package_version_file(weightmesh-config-version.cmake COMPATIBILITY SameMajorVersion)
install(FILES ${CMAKE_CURRENT_BINARY_DIR}/weightmesh-config-version.cmake
        DESTINATION ${cmake_folder} COMPONENT development)
cmake_path(RELATIVE_PATH CMAKE_INSTALL_INCLUDEDIR BASE_DIRECTORY ${CMAKE_INSTALL_LIBDIR}/pkgconfig
           OUTPUT_VARIABLE include_from_pkgconfig)
configure_file(weightmesh.pc.in weightmesh.pc @ONLY)
install(FILES ${CMAKE_CURRENT_BINARY_DIR}/weightmesh.pc
        DESTINATION ${CMAKE_INSTALL_LIBDIR}/pkgconfig COMPONENT development)

# The Python package, with a library of its own. The wheel (python/pyproject.toml) is made from the same files.
set(WEIGHTMESH_PYTHON_FOLDER lib/python3/dist-packages CACHE STRING "Folder of Python packages")
install(DIRECTORY python/weightmesh DESTINATION ${WEIGHTMESH_PYTHON_FOLDER} COMPONENT python
        FILES_MATCHING PATTERN "*.py" PATTERN py.typed PATTERN __pycache__ EXCLUDE)
install(FILES $<TARGET_FILE:weightmesh> DESTINATION ${WEIGHTMESH_PYTHON_FOLDER}/weightmesh
        RENAME libweightmesh.so COMPONENT python)
if(SKBUILD_PROJECT_NAME STREQUAL weightmesh)
  set_property(TARGET weightmesh PROPERTY SOVERSION)  # a wheel holds no symbolic links
  install(TARGETS weightmesh LIBRARY DESTINATION weightmesh COMPONENT wheel)
endif()

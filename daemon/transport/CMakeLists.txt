# The transports: the in-process one and the stream here, UCX in its own folder.
add_library(weightmesh_transport STATIC
  loopback.cc
  loopback.h
  loopback_mailbox.h
  loopback_worker.cc
  loopback_worker.h
  memory_ranges.h
  port_range.cc
  port_range.h
  received_frame.cc
  received_frame.h
  sent_frame.cc
  sent_frame.h
  stream/pipe.h
  stream/stream_links.cc
  stream/stream_links.h
  stream/stream_links_frames.cc
  stream/stream_transport.cc
  stream/stream_transport.h
  transport.h
)
target_link_libraries(weightmesh_transport PUBLIC weightmesh_core weightmesh_device Threads::Threads)
target_precompile_headers(weightmesh_transport REUSE_FROM weightmesh_pch)

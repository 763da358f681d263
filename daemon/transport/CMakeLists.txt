# The transports: the in-process one and the stream here, UCX in its own folder.
add_library(weightmesh_transport STATIC
  loopback.cc
  loopback_worker.cc
  port_range.cc
  received_frame.cc
  sent_frame.cc
  stream/pipe_count.cc
  stream/poll_pause.cc
  stream/short_sends.cc
  stream/stream_links.cc
  stream/stream_links_frames.cc
  stream/stream_transport.cc
)
target_link_libraries(weightmesh_transport PUBLIC weightmesh_core weightmesh_device Threads::Threads)
target_precompile_headers(weightmesh_transport REUSE_FROM weightmesh_pch)

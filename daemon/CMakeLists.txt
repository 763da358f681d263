# The daemon.
add_library(weightmesh_daemon STATIC weightmeshd.cc)
target_compile_definitions(weightmesh_daemon PRIVATE WEIGHTMESH_VERSION="${PROJECT_VERSION}")
target_link_libraries(weightmesh_daemon PUBLIC weightmesh_runtime)
target_precompile_headers(weightmesh_daemon REUSE_FROM weightmesh_grpc_pch)

add_executable(weightmeshd before_main.cc interposed.cc main.cc)
target_link_libraries(weightmeshd PRIVATE weightmesh_daemon)
# For gRPC's and OpenSSL's libraries to find them: see interposed.cc.
target_link_options(weightmeshd PRIVATE
  LINKER:--export-dynamic-symbol=accept4 LINKER:--export-dynamic-symbol=X509_verify_cert
  LINKER:--export-dynamic-symbol=accept LINKER:--export-dynamic-symbol=pthread_create)

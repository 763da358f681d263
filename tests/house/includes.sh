#!/usr/bin/env bash
# Checks the #include lines of each folder against the layers of the design.
#
# Usage: includes.sh ROOT
set -euo pipefail
cd "$1"

bad=0
looked_at=0

# allow NAME FOLDER... -- PATTERN...: every #include in the folders matches one of the patterns
# (extended regular expressions over the whole of <...> or "...").
allow() {
  local name=$1 folders=() allowed line
  shift
  while [ "$1" != -- ]; do folders+=("$1"); shift; done
  shift
  allowed=$(IFS='|'; echo "$*")
  while IFS= read -r line; do
    looked_at=$((looked_at + 1))
    local place=${line%%:#*} what=${line#*#*include}
    what=${what#"${what%%[![:space:]]*}"}
    if ! [[ "$what" =~ ^($allowed)([[:space:]]|$) ]]; then
      printf '%s: %s may not include %s\n' "$place" "$name" "$what"
      bad=$((bad + 1))
    fi
  done < <(grep -rnE '^#[[:space:]]*include' --include='*.cc' --include='*.h' --include='*.hpp' \
             --include='*.c' "${folders[@]}" 2>/dev/null || true)
}

# forbid NAME FOLDER PATTERN WHY
forbid() {
  local found
  found=$(grep -rnE "^#[[:space:]]*include[[:space:]]*$3" --include='*.cc' --include='*.h' "$2" || true)
  if [ -n "$found" ]; then
    printf '%s\n%s must not: %s\n' "$found" "$1" "$4"
    bad=$((bad + 1))
  fi
}

standard='<[a-z_0-9]+>'
contract='"proto/[a-z_]+\.h"'  # never proto/weightmesh/v1, which is generated

core='"daemon/core/([a-z]+/)*[a-z_]+\.h"'

# room NAME ROOM...: what a folder of daemon/core may include; so there is no circle.
room() {
  local name=$1 rooms
  rooms=$(IFS='|'; echo "$*")
  allow "daemon/core/$name" "daemon/core/$name" -- "$standard" '<xxhash\.h>' '"absl/[a-z_/]+\.h"' \
    "\"daemon/core/($rooms)/[a-z_/]+\\.h\"" "$contract"
}
room base
room messages base
room mesh base messages
room paths base messages
room run base messages
room round base messages run
room sink base messages run round
room source base messages run round
room consensus base messages run round
room replica base messages run round sink source consensus
allow "daemon/core" daemon/core -- "$standard" '<xxhash\.h>' '"absl/[a-z_/]+\.h"' "$core" "$contract"
forbid "daemon/core" daemon/core '<(chrono|ctime|thread|future|random|iostream|fstream|filesystem)>' \
  "time, randomness, threads and files are passed in or stay outside"
forbid "daemon/core" daemon/core '"absl/(random|hash|synchronization|time/clock)' \
  "these differ by process, or read a clock"

# inner_room FOLDER ROOMS NAME ROOM...: the rooms of a folder that one of them may include, besides
# itself; so there is no circle.
inner_room() {
  local parent=$1 rooms=$2 name=$3 room
  shift 3
  for room in $rooms; do
    if [[ " $name $* " != *" $room "* ]]; then
      forbid "$parent/$name" "$parent/$name" "\"$parent/$room/" "it does not depend on $parent/$room"
    fi
  done
  forbid "$parent/$name" "$parent/$name" "\"$parent/[a-z_]+\\.h\"" \
    "the files on top depend on the rooms, not the rooms on them"
}
runtime_room() { inner_room daemon/runtime "attach config doctor log loop reach state surroundings" "$@"; }
control_room() { inner_room daemon/control "base tls channel access convert peer mesh watch" "$@"; }
runtime_room surroundings
runtime_room config
runtime_room log surroundings
runtime_room loop
runtime_room attach loop surroundings
runtime_room reach loop surroundings
runtime_room doctor attach loop reach surroundings
runtime_room state loop surroundings

shopt -s extglob
allow "a plain contract (proto/*.h)" proto/!(socket_owner).h -- "$standard" '<xxhash\.h>' "$contract"

allow "daemon/mem" daemon/mem -- "$standard" '<[a-z_]+\.h>' '<(sys|linux)/[a-z_]+\.h>' \
  '"absl/[a-z_/]+\.h"' "$core" '"(daemon/mem|cuda)/[a-z_]+\.h"' "$contract"

# Nothing of the daemon: the client library is to use it too.
allow "cuda" cuda -- "$standard" '<[a-z_]+\.h>' '<sys/[a-z_]+\.h>' '"absl/[a-z_/]+\.h"' \
  '"cuda/[a-z_/]+\.h"' "$contract"

# Only ucx/ knows UCX; the rest is built without it.
allow "daemon/transport" daemon/transport -- "$standard" '<[a-z_]+\.h>' \
  '<(arpa|net|netinet|sys)/[a-z_]+\.h>' '<ucp/api/ucp\.h>' '<ucs/sys/string\.h>' \
  '<ucs/debug/(debug|log_def)\.h>' '<sanitizer/lsan_interface\.h>' '"absl/[a-z_/]+\.h"' \
  "$core" '"daemon/(transport|transport/stream|transport/ucx|transport/ucx/guards)/[a-z_]+\.h"' '"cuda/(gpu_context|memory_copier|memory_region|remote_writes)\.h"' "$contract"
for file in daemon/transport/*.h daemon/transport/*.cc; do
  forbid "$file" "$file" '(<uc[pst]/|"daemon/transport/ucx/)' "UCX stays inside daemon/transport/ucx"
done

allow "daemon/control" daemon/control -- "$standard" '<[a-z_]+\.h>' '<(arpa|linux|netinet|sys)/[a-z_]+\.h>' \
  '<(grpc|grpcpp|google/protobuf|openssl)/[a-z_0-9/]+\.h>' '"absl/[a-z_/]+\.h"' "$core" \
  '"daemon/control/([a-z]+/)?[a-z_0-9]+\.h"' \
  '"daemon/transport/(transport|stream/pipe|stream/kernel_keepalive)\.h"' '"proto/weightmesh/v1/[a-z_]+(\.grpc)?\.pb\.h"' "$contract"

control_room base
control_room tls base
control_room channel base tls
control_room access base tls channel
control_room convert base
control_room peer base channel access convert
control_room mesh base convert peer
control_room watch base mesh

# Asks the core by MeshSource, as control does.
allow "daemon/web" daemon/web -- "$standard" '<[a-z_]+\.h>' '<sys/[a-z_]+\.h>' '"absl/[a-z_/]+\.h"' "$core" \
  '"daemon/(control/base|control/mesh|web)/[a-z_]+\.h"' '"daemon/mem/file_descriptor\.h"' "$contract"

# client_room NAME PATTERN...: what a room of the client library may include, besides itself.
client_room() {
  local name=$1
  shift
  allow "client/src/$name" "client/src/$name" -- "$standard" '<[a-z_]+\.h>' '<(sys|linux)/[a-z_]+\.h>' \
    '"client/include/weightmesh/weightmesh\.h"' "\"client/src/($name|base)/[a-z_0-9]+\\.h\"" "$contract" "$@"
}
client_room base
client_room link
arithmetic='"cuda/arithmetic/[a-z_]+\.h"'  # what the CPU and the GPU compute alike
client_room kernels "$arithmetic"
client_room weights "$arithmetic" '"client/src/kernels/[a-z_]+\.h"'
client_room course '"client/include/weightmesh/(course|saving)\.h"'
client_room dealing
client_room ranks '<netinet/in\.h>'
client_room gpu '<cuda\.h>' '"client/src/weights/[a-z_]+\.h"' '"cuda/[a-z_/]+\.h"'
# The protocol of the global model is pure, so that the simulator can run it.
for room in format optimizer state exchange repair protocol updater; do
  room=client/src/sync/global/$room
  allow $room $room -- "$standard" '<[a-z_]+\.h>' '"client/include/weightmesh/weightmesh\.h"' "$contract" \
    "$arithmetic" '"client/src/(base|guards|kernels|weights|sync/global/[a-z]+)/[a-z_0-9]+\.h"'
  forbid $room $room '<(chrono|ctime|thread|mutex|random)>' "time and threads stay outside"
done
# layers FOLDER ROOM...: each room may include only those before it.
layers() {
  local parent=$1 name lower=()
  shift
  for name in "$@"; do
    inner_room "$parent" "$*" "$name" "${lower[@]}"
    lower+=("$name")
  done
}
layers client/src/sync/global format optimizer state exchange repair protocol
layers client/src guards model sync transfer round entry replica consensus api
# Only one file knows the engines by name. All else uses sync/engine.h.
engines=$(grep -rlE '"client/src/sync/(gossip|fragments|global)/' client/src | grep -v '^client/src/sync/')
if [ "$engines" != client/src/round/local_model.cc ]; then
  echo "only client/src/round/local_model.cc may include an engine: $engines"
  bad=$((bad + 1))
fi
allow "the client library" client/src client/include -- "$standard" '<[a-z_]+\.h>' \
  '<(sys|linux|netinet)/[a-z_]+\.h>' '[<"]weightmesh/(course|steering|types|weightmesh)\.(h|hpp)[>"]' '"(arguments|constants)\.h"' \
  '"client/(src/[a-z/]+|include/weightmesh)/[a-z_0-9]+\.(h|hpp)"' '"cuda/[a-z_/]+\.h"' "$contract"

allow "an example (the public face only)" client/examples -- "$standard" '<[a-z_]+\.h>' \
  '<sys/[a-z_]+\.h>' '<CLI/CLI\.hpp>' '<torch/[a-z_/]+\.h>' '[<"](client/include/)?weightmesh/weightmesh\.(h|hpp)[>"]' \
  '"client/examples/[a-z_]+\.h"'

if [ "$looked_at" -lt 50 ]; then
  echo "only $looked_at #include lines found under $1; is that the root?"
  bad=$((bad + 1))
fi
echo "$looked_at #include lines looked at, $bad complaints"
[ "$bad" -eq 0 ]

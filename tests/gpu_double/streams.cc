// The queues, and the functions that create and await streams.
#include "tests/gpu_double/streams.h"

#include <memory>
#include <utility>

#include "tests/gpu_double/calls.h"
#include "tests/gpu_double/contexts.h"
#include "tests/gpu_double/counts.h"
#include "tests/gpu_double/report.h"

namespace weightmesh::gpu_double {
namespace {

// In the order of their creation.
std::vector<std::unique_ptr<CUstream_st>>& Streams() {
  static auto* const streams = new std::vector<std::unique_ptr<CUstream_st>>;
  return *streams;
}

CUstream AddStream(bool blocking) {
  Streams().push_back(std::make_unique<CUstream_st>());
  Streams().back()->context = CurrentContext();
  Streams().back()->blocking = blocking;
  return Streams().back().get();
}

// The legacy default stream of the current context.
CUstream DefaultStream() {
  static auto* const streams = new CUstream[kGpusMax]();
  CUstream& stream = streams[CurrentContext()->gpu];
  if (stream == nullptr) stream = AddStream(false);
  return stream;
}

// The default stream of this thread, in the current context.
CUstream ThreadStream() {
  static thread_local CUstream streams[kGpusMax] = {};
  CUstream& stream = streams[CurrentContext()->gpu];
  if (stream == nullptr) stream = AddStream(true);
  return stream;
}

CUstreamCaptureMode& ThreadCaptureMode() {
  static thread_local CUstreamCaptureMode mode = CU_STREAM_CAPTURE_MODE_GLOBAL;
  return mode;
}

// What CUDA makes the next work of `stream` wait for because of the default stream.
std::vector<StreamPoint> DefaultOrder(CUstream stream) {
  std::vector<StreamPoint> after;
  const CUstream first = DefaultStream();
  if (stream->blocking) after.push_back({first, first->queued});
  if (stream != first) return after;
  for (const auto& other : Streams()) {
    if (other->blocking && other->context == stream->context) {
      after.push_back({other.get(), other->queued});
    }
  }
  return after;
}

void RunUntil(StreamPoint point) {
  while (point.stream->done < point.work) {
    const Work work = std::move(point.stream->queue.front());
    point.stream->queue.pop_front();
    ++point.stream->done;
    CountDestroyed("pieces of work that never ran");
    for (const StreamPoint& earlier : work.after) RunUntil(earlier);
    const CUcontext context = point.stream->context;
    if (context->error != CUDA_SUCCESS) continue;
    const char* const waiting = std::exchange(CurrentCall(), work.name);
    if (const CUresult error = work.run(); error != CUDA_SUCCESS) Break(context, error);
    CurrentCall() = waiting;
  }
}

}  // namespace

CUstream FindStream(CUstream stream) {
  if (stream == nullptr || stream == CU_STREAM_LEGACY) return DefaultStream();
  if (stream == CU_STREAM_PER_THREAD) return ThreadStream();
  for (const auto& known : Streams()) {
    if (known.get() == stream && !known->destroyed) return stream;
  }
  Misuse(CUDA_ERROR_INVALID_HANDLE, "unknown or destroyed stream");
  return nullptr;
}

// As cuda.h says of cuThreadExchangeStreamCaptureMode. It does not list the calls that it forbids.
CUresult CheckCaptures() {
  const CUstreamCaptureMode mode = ThreadCaptureMode();
  for (const auto& stream : Streams()) {
    if (!stream->captures || mode == CU_STREAM_CAPTURE_MODE_RELAXED) continue;
    const bool forbids = stream->capture_thread == std::this_thread::get_id()
                             ? stream->capture_mode != CU_STREAM_CAPTURE_MODE_RELAXED
                             : stream->capture_mode == CU_STREAM_CAPTURE_MODE_GLOBAL &&
                                   mode == CU_STREAM_CAPTURE_MODE_GLOBAL;
    if (forbids) {
      return Misuse(CUDA_ERROR_STREAM_CAPTURE_UNSUPPORTED, "spoils a graph that is being captured");
    }
  }
  return CUDA_SUCCESS;
}

CUresult Queue(CUstream handle, Work work) {
  const CUstream stream = FindStream(handle);
  if (stream == nullptr) return CUDA_ERROR_INVALID_HANDLE;
  if (stream->context != CurrentContext()) {
    return Misuse(CUDA_ERROR_INVALID_HANDLE, "the stream belongs to another context");
  }
  if (stream->captures) {
    return Misuse(CUDA_ERROR_STREAM_CAPTURE_UNSUPPORTED, "the stream captures a graph");
  }
  for (const StreamPoint& earlier : DefaultOrder(stream)) work.after.push_back(earlier);
  stream->queue.push_back(std::move(work));
  ++stream->queued;
  CountCreated("pieces of work that never ran");
  if (TextSetting("ORDER") == "eager") return Wait({stream, stream->queued});
  return CUDA_SUCCESS;
}

void DropQueuedWork() {
  for (const auto& stream : Streams()) {
    for (; stream->done < stream->queued; ++stream->done) {
      CountDestroyed("pieces of work that never ran");
    }
    stream->queue.clear();
  }
}

CUresult Wait(StreamPoint point) {
  if (TextSetting("ORDER") == "others") {
    for (size_t i = Streams().size(); i-- > 0;) {  // the newest stream first
      const CUstream other = Streams()[i].get();
      if (other != point.stream) RunUntil({other, other->queued});
    }
  }
  RunUntil(point);
  return point.stream->context->error;
}

extern "C" {

CUresult cuStreamCreate(CUstream* stream, unsigned flags) {
  GPU_DOUBLE_CALL(kContext)
  *stream = AddStream((flags & CU_STREAM_NON_BLOCKING) == 0);
  CountCreated("streams (cuStreamDestroy is missing)");
  return CUDA_SUCCESS;
}

// What is queued still runs, some time.
CUresult cuStreamDestroy(CUstream handle) {
  GPU_DOUBLE_CALL(kContext)
  const CUstream stream = FindStream(handle);
  if (stream == nullptr) return CUDA_ERROR_INVALID_HANDLE;
  if (stream == DefaultStream()) return Misuse(CUDA_ERROR_INVALID_HANDLE, "the default stream");
  stream->destroyed = true;
  CountDestroyed("streams (cuStreamDestroy is missing)");
  return CUDA_SUCCESS;
}

CUresult cuStreamSynchronize(CUstream handle) {
  GPU_DOUBLE_UNSAFE_CALL(kContext)
  const CUstream stream = FindStream(handle);
  if (stream == nullptr) return CUDA_ERROR_INVALID_HANDLE;
  if (stream->captures) {
    return Misuse(CUDA_ERROR_STREAM_CAPTURE_UNSUPPORTED, "the stream captures a graph");
  }
  ++cuDoubleCounts()->waits;
  return Wait({stream, stream->queued});
}

// A test begins and ends a capture as a trainer does. Nothing is recorded: the library must not
// work in such a stream.
CUresult cuStreamBeginCapture(CUstream handle, CUstreamCaptureMode mode) {
  GPU_DOUBLE_CALL(kContext)
  const CUstream stream = FindStream(handle);
  if (stream == nullptr || stream == DefaultStream()) return CUDA_ERROR_INVALID_HANDLE;
  stream->captures = true;
  stream->capture_mode = mode;
  stream->capture_thread = std::this_thread::get_id();
  return CUDA_SUCCESS;
}

CUresult cuStreamEndCapture(CUstream handle, CUgraph* graph) {
  GPU_DOUBLE_CALL(kContext)
  const CUstream stream = FindStream(handle);
  if (stream == nullptr || !stream->captures) return CUDA_ERROR_INVALID_HANDLE;
  stream->captures = false;
  *graph = nullptr;
  return CUDA_SUCCESS;
}

CUresult cuThreadExchangeStreamCaptureMode(CUstreamCaptureMode* mode) {
  GPU_DOUBLE_CALL(kInit)
  std::swap(*mode, ThreadCaptureMode());
  return CUDA_SUCCESS;
}

CUresult cuStreamGetCtx(CUstream handle, CUcontext* context) {
  GPU_DOUBLE_CALL(kContext)
  const CUstream stream = FindStream(handle);
  if (stream == nullptr) return CUDA_ERROR_INVALID_HANDLE;
  *context = stream->context;
  return CUDA_SUCCESS;
}

CUresult cuStreamIsCapturing(CUstream handle, CUstreamCaptureStatus* status) {
  GPU_DOUBLE_CALL(kContext)
  const CUstream stream = FindStream(handle);
  if (stream == nullptr) return CUDA_ERROR_INVALID_HANDLE;
  // The default stream would have to wait for the one that captures.
  for (const auto& other : Streams()) {
    if (stream == DefaultStream() && other->captures && other->blocking) {
      return CUDA_ERROR_STREAM_CAPTURE_IMPLICIT;
    }
  }
  *status = stream->captures ? CU_STREAM_CAPTURE_STATUS_ACTIVE : CU_STREAM_CAPTURE_STATUS_NONE;
  return CUDA_SUCCESS;
}

}  // extern "C"
}  // namespace weightmesh::gpu_double

// Streams for topology and stats, polling for the other commands.
#include "daemon/ctl/watch.h"

#include <unistd.h>

#include <cstdio>
#include <functional>
#include <string>

#include "absl/strings/str_cat.h"
#include "daemon/control/base/json.h"
#include "daemon/ctl/look.h"
#include "daemon/ctl/render/render.h"
#include "daemon/ctl/watched_mesh.h"

namespace weightmesh::ctl {
namespace {

constexpr char kClearScreen[] = "\x1b[H\x1b[2J\x1b[3J";
constexpr int kMeshSaysNo = 1;

// Prints answers and errors, and counts them.
class AnswerPrinter {
 public:
  explicit AnswerPrinter(const CommandLine& line)
      : looks_max_(line.looks_max),
        redraw_(!line.json && isatty(STDOUT_FILENO) == 1),
        separate_(!line.json) {}

  void Print(const std::string& answer) {
    if (redraw_) std::fputs(kClearScreen, stdout);
    if (!redraw_ && separate_ && answered_) std::fputs("\n", stdout);
    std::fputs(answer.c_str(), stdout);
    Flush();
    answered_ = true;
    last_error_.clear();
    good_ = true;
    ++looks_;
  }

  // Prints an error, unless it is the same as the last one.
  void PrintError(const absl::Status& status) {
    const std::string error =
        absl::StrCat(status.message(), answered_ ? "; trying again until Ctrl-C" : "");
    if (error != last_error_) Say(error);
    last_error_ = error;
    good_ = false;
    ++looks_;
  }

  void Say(const std::string& text) { std::fprintf(stderr, "weightmeshctl: %s\n", text.c_str()); }

  // Whether the daemon has ever answered.
  bool answered() const { return answered_; }
  bool ended() const { return closed_ || (looks_max_ > 0 && looks_ >= looks_max_); }
  int exit_code() const { return good_ && !closed_ ? 0 : kMeshSaysNo; }

 private:
  void Flush() {
    if (std::fflush(stdout) != 0) closed_ = true;
  }

  const uint64_t looks_max_;
  const bool redraw_;
  const bool separate_;
  uint64_t looks_ = 0;
  bool answered_ = false;
  bool good_ = false;
  bool closed_ = false;  // standard output cannot be written to
  std::string last_error_;
};

// Calls `look` until the printer has ended or Ctrl-C is pressed. `look` prints answers, and returns
// an error when it cannot go on. An error before the first answer ends the loop.
int Repeat(const CommandLine& line, Interrupt* interrupt, AnswerPrinter* printer,
           const std::function<absl::Status()>& look) {
  while (true) {
    const absl::Status status = look();
    if (interrupt->came()) return 0;
    if (!status.ok()) printer->PrintError(status);
    if (printer->ended() || (!status.ok() && !printer->answered())) return printer->exit_code();
    if (interrupt->Wait(line.interval)) return 0;
  }
}

// A function that prints each event: as JSON, or as `text` renders the state after it.
template <typename Event, typename Text>
std::function<bool(const Event&)> EventPrinter(const CommandLine& line, AnswerPrinter* printer,
                                               const Text& text) {
  return [&line, printer, text](const Event& event) {
    const absl::StatusOr<std::string> answer = line.json ? ToJson(event, true) : text(event);
    if (!answer.ok()) {
      printer->PrintError(answer.status());
      return !printer->ended();
    }
    printer->Print(*answer);
    if (event.events_lost() > 0 && !line.json) {
      printer->Say(absl::StrCat(
          event.events_lost(), event.events_lost() == 1 ? " event was lost" : " events were lost",
          ", because they were not read in time; what you see now is complete"));
    }
    return !printer->ended();
  };
}

int StreamTopology(const CommandLine& line, MeshClient* client, Interrupt* interrupt) {
  v1::WatchTopologyRequest request;
  request.set_run_id(line.run);
  request.set_interval_ms(static_cast<uint64_t>(absl::ToInt64Milliseconds(line.interval)));
  request.set_with_rounds(!line.json || line.rounds);
  AnswerPrinter printer(line);
  WatchedTopology topology;
  const auto print =
      EventPrinter<v1::TopologyEvent>(line, &printer, [&](const v1::TopologyEvent& event) {
        topology.Apply(event, absl::Now());
        return RenderTopology(topology.At(absl::Now()));
      });
  return Repeat(line, interrupt, &printer, [&] {
    return client->WatchTopology(request, print, [interrupt] { return !interrupt->came(); });
  });
}

int StreamStats(const CommandLine& line, MeshClient* client, Interrupt* interrupt) {
  v1::WatchStatsRequest request;
  request.set_run_id(line.run);
  request.set_interval_ms(static_cast<uint64_t>(absl::ToInt64Milliseconds(line.interval)));
  request.set_with_segments(line.segments);
  AnswerPrinter printer(line);
  WatchedStats stats;
  const auto print = EventPrinter<v1::StatsEvent>(line, &printer, [&](const v1::StatsEvent& event) {
    stats.Apply(event);
    return RenderStats(stats.stats(), {line.sources, line.segments});
  });
  return Repeat(line, interrupt, &printer, [&] {
    return client->WatchStats(request, print, [interrupt] { return !interrupt->came(); });
  });
}

// Prints each event once, as it comes.
int FollowEvents(const CommandLine& line, MeshClient* client, Interrupt* interrupt) {
  uint64_t after = 0;
  uint64_t looks = 0;
  bool answered = false;
  std::string error;
  while (true) {
    v1::ListEventsRequest request;
    request.set_after(after);
    const absl::StatusOr<v1::EventList> list = client->ListEvents(request);
    if (interrupt->came()) return 0;
    if (list.ok() && list->last_sequence() < after) {
      std::fputs("weightmeshctl: the daemon has restarted\n", stderr);
      after = 0;
      continue;
    }
    if (list.ok()) {
      for (const v1::Event& event : list->events()) {
        const absl::StatusOr<std::string> text =
            line.json ? ToJson(event, true) : absl::StatusOr<std::string>(RenderEvent(event));
        if (text.ok()) std::fputs(text->c_str(), stdout);
      }
      if (std::fflush(stdout) != 0) return kMeshSaysNo;  // standard output is closed
      after = list->last_sequence();
      answered = true;
      error.clear();
    } else if (const std::string why(list.status().message()); why != error) {
      std::fprintf(stderr, "weightmeshctl: %s%s\n", why.c_str(),
                   answered ? "; trying again until Ctrl-C" : "");
      error = why;
    }
    const bool enough = line.looks_max > 0 && ++looks >= line.looks_max;
    if (enough || (!list.ok() && !answered)) return list.ok() ? 0 : kMeshSaysNo;
    if (interrupt->Wait(line.interval)) return 0;
  }
}

int AskAgain(const CommandLine& line, MeshClient* client, Interrupt* interrupt) {
  AnswerPrinter printer(line);
  return Repeat(line, interrupt, &printer, [&]() -> absl::Status {
    const absl::StatusOr<std::string> answer = Look(line, client);
    if (answer.ok()) printer.Print(*answer);
    return answer.status();
  });
}

}  // namespace

int Watch(const CommandLine& line, MeshClient* client, Interrupt* interrupt) {
  switch (line.command) {
    case Command::kTopology:
      return StreamTopology(line, client, interrupt);
    case Command::kStats:
      return StreamStats(line, client, interrupt);
    case Command::kEvents:
      return FollowEvents(line, client, interrupt);
    default:
      return AskAgain(line, client, interrupt);
  }
}

}  // namespace weightmesh::ctl

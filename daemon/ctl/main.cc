// weightmeshctl: shows a running mesh, steers its jobs, and examines and drains a daemon.
#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <variant>

#include "absl/time/clock.h"
#include "daemon/control/base/json.h"
#include "daemon/control/channel/grpc_log.h"
#include "daemon/control/tls/tls_files.h"
#include "daemon/control/tls/token.h"
#include "daemon/ctl/command_line.h"
#include "daemon/ctl/contact.h"
#include "daemon/ctl/doctor_checks.h"
#include "daemon/ctl/drain.h"
#include "daemon/ctl/look.h"
#include "daemon/ctl/mesh_client.h"
#include "daemon/ctl/new_certificates.h"
#include "daemon/ctl/render/render.h"
#include "daemon/ctl/steer.h"
#include "daemon/ctl/trace.h"
#include "daemon/ctl/watch.h"

namespace weightmesh::ctl {
namespace {

constexpr int kMeshSaysNo = 1;
constexpr int kUsageError = 2;
constexpr char kDefaultDaemon[] = "127.0.0.1:7473";

void PrintError(const absl::Status& status) {
  std::fprintf(stderr, "weightmeshctl: %s\n", std::string(status.message()).c_str());
}

int Examine(const CommandLine& line, MeshClient* client) {
  absl::StatusOr<v1::Examination> found = client->Examine();
  if (!found.ok()) {
    PrintError(found.status());
    return kMeshSaysNo;
  }
  v1::DoctorReport report;
  for (v1::Check& check : ChecksOf(*found)) *report.add_checks() = std::move(check);
  *report.mutable_examination() = *std::move(found);
  const std::string text =
      line.json ? ToJson(report, /*one_line=*/false).value_or("") : RenderDoctor(report);
  std::fputs(text.c_str(), stdout);
  const bool all_is_well = std::all_of(report.checks().begin(), report.checks().end(),
                                       [](const v1::Check& check) { return check.ok(); });
  return all_is_well ? 0 : kMeshSaysNo;
}

int RunSteering(const CommandLine& line, MeshClient* client) {
  const absl::StatusOr<SteerOutcome> outcome = Steer(line, client);
  if (!outcome.ok()) PrintError(outcome.status());
  if (outcome.ok()) std::fputs(outcome->text.c_str(), stdout);
  return outcome.ok() && outcome->is_complete ? 0 : kMeshSaysNo;
}

int Run(const CommandLine& line) {
  if (line.command == Command::kNewCertificates) {
    const absl::StatusOr<std::string> made = MakeCertificates(line.new_certificates, absl::Now());
    if (!made.ok()) PrintError(made.status());
    if (made.ok()) std::fputs(made->c_str(), stdout);
    return made.ok() ? 0 : kMeshSaysNo;
  }
  std::optional<Interrupt> interrupt;
  // Before gRPC starts threads.
  if (line.watch || line.command == Command::kTrace) interrupt.emplace();
  std::shared_ptr<const TlsMaterial> tls;
  if (!line.tls.empty() || !line.token_file.empty()) {
    absl::StatusOr<TlsMaterial> read =
        line.tls.empty() ? CertificateOfToken(line.token_file, Role::kOperator, "weightmeshctl")
                         : ReadTlsFiles(line.tls, absl::Now());
    if (!read.ok()) {
      PrintError(read.status());
      return kUsageError;
    }
    tls = std::make_shared<const TlsMaterial>(*std::move(read));
  }
  absl::StatusOr<MeshClient> client = MeshClient::Create(line.daemon, line.timeout, tls);
  if (!client.ok()) {
    PrintError(client.status());
    return kUsageError;
  }
  if (line.command == Command::kContact && tls != nullptr) {
    std::fputs(Contact(*ParseHostPort(line.daemon), *tls, line.timeout).c_str(), stdout);
    return 0;
  }
  if (line.watch) return Watch(line, &*client, &*interrupt);
  if (line.command == Command::kDrain || line.command == Command::kTrace) {
    const absl::Status done = line.command == Command::kTrace
                                  ? Trace(line, tls, &*client, &*interrupt)
                              : line.machine.empty() ? Drain(line, &*client)
                                                     : DrainMachine(line, tls, &*client);
    if (!done.ok()) PrintError(done);
    return done.ok() ? 0 : kMeshSaysNo;
  }
  if (IsSteering(line.command)) return RunSteering(line, &*client);
  if (line.command == Command::kDoctor) return Examine(line, &*client);
  const absl::StatusOr<std::string> answer = Look(line, &*client);
  if (!answer.ok()) {
    PrintError(answer.status());
    return kMeshSaysNo;
  }
  std::fputs(answer->c_str(), stdout);
  return 0;
}

}  // namespace
}  // namespace weightmesh::ctl

int main(int argc, char** argv) {
  using weightmesh::ctl::CommandLine;
  using weightmesh::ctl::ExitCode;
  weightmesh::SetGrpcLogSink(nullptr);  // the status of a failed call is enough
  const char* const daemon = std::getenv("WEIGHTMESH_DAEMON");
  const std::variant<CommandLine, ExitCode> parsed = weightmesh::ctl::ParseCommandLine(
      argc, argv, daemon == nullptr || *daemon == '\0' ? weightmesh::ctl::kDefaultDaemon : daemon);
  if (const auto* exit_code = std::get_if<ExitCode>(&parsed)) return exit_code->value;
  return weightmesh::ctl::Run(std::get<CommandLine>(parsed));
}

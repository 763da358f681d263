// TlsWatch: takes over new certificates, and finds out whether certificates or the size of packets
// are why another daemon cannot be reached. It has its own thread, because files and handshakes may
// block.
#pragma once

#include <functional>
#include <memory>
#include <string>

#include "daemon/control/tls/own_certificate.h"

namespace weightmesh {

class TlsWatch {
 public:
  // Takes a message for the log, on the watch's thread. Must not block, nor destroy the watch.
  using Report = std::function<void(bool is_warning, std::string text)>;

  // `certificate` is null if this daemon speaks plaintext.
  TlsWatch(std::shared_ptr<OwnCertificate> certificate, Report report);
  ~TlsWatch();  // Stop()
  TlsWatch(const TlsWatch&) = delete;
  TlsWatch& operator=(const TlsWatch&) = delete;

  // Tries a handshake and packets of several sizes with the daemon at `address` ("host:port") soon,
  // unless it has done so in the last 30 seconds. Reports the fault if it is another one than
  // before. Any thread; does not block.
  void Examine(const std::string& address);

  // Afterwards `report` is not called any more. Does not wait for a handshake. Idempotent.
  void Stop();

 private:
  class Worker;
  const std::shared_ptr<Worker> worker_;
};

}  // namespace weightmesh

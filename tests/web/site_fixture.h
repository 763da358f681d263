// SiteFixture: the site on a free port of loopback, with a fake core behind it.
#pragma once

#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <httplib.h>

#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "daemon/control/base/address.h"
#include "daemon/web/http_port.h"
#include "daemon/web/site.h"
#include "tests/control/fake_mesh.h"

namespace weightmesh::testing {

class SiteFixture : public ::testing::Test {
 protected:
  void SetUp() override {
    auto port = HttpPort::Listen("127.0.0.1:0");
    ASSERT_TRUE(port.ok()) << port.status();
    port_ = *std::move(port);
    curves_.emplace(source());
    const auto handler = [this](const httplib::Request& request, httplib::Response* answer) {
      const auto check_reader = [this](const HostPort&, const HostPort&) { return may_read_; };
      Site(source(), &*curves_, "1.2.3", page_, check_reader).Answer(request, answer);
    };
    port_->Serve(handler, /*request_time_max=*/std::chrono::hours(1));
  }

  virtual MeshSource* source() { return &source_; }
  int port() const { return ParseHostPort(port_->address())->port; }

  // The answer to a GET; status 0 if there is none.
  httplib::Response Get(const std::string& path, const httplib::Headers& headers = {}) const {
    httplib::Client client("127.0.0.1", port());
    client.set_read_timeout(20);
    const httplib::Result result = client.Get(path, headers);
    if (result) return *result;
    httplib::Response none;
    none.status = 0;
    return none;
  }

  FakeMeshSource source_;
  absl::Status may_read_;  // set it before the first request
  const std::vector<PageFile> page_ = {{"index.html", "text/html; charset=utf-8", "<p>mesh"},
                                       {"mesh.js", "text/javascript; charset=utf-8", "let a;"}};
  std::optional<CurveRecorder> curves_;
  std::unique_ptr<HttpPort> port_;
};

}  // namespace weightmesh::testing

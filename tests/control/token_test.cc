// Certificates that are derived from a token, and the files in which people save one.
#include "daemon/control/tls/token.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <memory>
#include <string>
#include <vector>

#include "absl/strings/ascii.h"
#include "absl/strings/str_cat.h"
#include "absl/time/clock.h"
#include "daemon/control/access/gatekeeper.h"
#include "daemon/control/tls/own_certificate.h"
#include "tests/testing/temporary_folder.h"

namespace weightmesh {
namespace {

using ::testing::AllOf;
using ::testing::ElementsAre;
using ::testing::HasSubstr;
using ::testing::IsEmpty;
using ::testing::Not;

class Token : public ::testing::Test {
 protected:
  // The authority's certificate, or the error.
  std::string AuthorityIn(const std::string& content) {
    const auto authority = AuthorityOfToken(folder_.Write("copy", content), kAnyDate);
    return authority.ok() ? authority->pair().certificate
                          : std::string(authority.status().message());
  }

  // As PowerShell writes it.
  static std::string Utf16(const std::string& text) {
    std::string bytes = "\xff\xfe";
    for (const char letter : text) bytes += {letter, '\0'};
    return bytes;
  }

  const std::string token_ = absl::StrCat(std::string(32, 'a'), std::string(32, '7'));
  const std::string other_token_ = std::string(64, 'b');
  TemporaryFolder folder_;
};

TEST_F(Token, AFileAsPeopleSaveItReadsLikeACleanOne) {
  const std::string clean = AuthorityIn(token_);
  ASSERT_THAT(clean, HasSubstr("BEGIN CERTIFICATE"));
  EXPECT_NE(AuthorityIn(other_token_), clean);
  for (const std::string& content :
       {token_ + "\r\n", "\xef\xbb\xbf" + token_, " '" + token_ + "'\n", '"' + token_ + '"',
        absl::AsciiStrToUpper(token_), token_ + "@10.0.0.1:7473\n", Utf16(token_ + "\r\n")}) {
    EXPECT_EQ(AuthorityIn(content), clean) << content;
  }
}

TEST_F(Token, ADamagedOneIsRefusedAndNotQuoted) {
  for (const std::string& content : {std::string(), token_.substr(2), token_ + "77",
                                     token_ + " and more", "g" + token_.substr(1)}) {
    EXPECT_THAT(AuthorityIn(content),
                AllOf(HasSubstr("64 hexadecimal digits"), Not(HasSubstr("aaaa"))));
  }
  EXPECT_THAT(std::string(AuthorityOfToken(folder_ / "none", kAnyDate).status().message()),
              AllOf(HasSubstr("No such file"), HasSubstr("weightmesh token FILE")));
  EXPECT_THAT(std::string(AuthorityOfToken(folder_.path(), kAnyDate).status().message()),
              HasSubstr("Is a directory"));
}

TEST_F(Token, ADaemonAdmitsOnlyThoseWithItsPresentToken) {
  const std::string file = folder_.Write("token", token_);
  const std::shared_ptr<OwnCertificate> own = *OwnCertificate::OfToken(file, "node-a");
  Gatekeeper gatekeeper(own);
  const auto may_drain = [&](const std::string& token) {
    const auto caller = CertificateOfToken(folder_.Write("copy", token), Role::kOperator, "me");
    return gatekeeper
        .CheckCall({caller->certificate, ""}, "/weightmesh.v1.MeshService/Drain", absl::Now())
        .ok();
  };
  std::vector<std::string> reports;
  // A daemon takes over a file that is the same in two successive looks.
  const auto look_twice = [&] {
    for (int look = 0; look < 2; ++look) {
      own->Refresh(absl::Now(), [&](bool, const std::string& text) { reports.push_back(text); });
    }
  };
  look_twice();
  EXPECT_THAT(reports, IsEmpty());
  EXPECT_TRUE(may_drain(token_));
  EXPECT_FALSE(may_drain(other_token_));

  folder_.Write("token", other_token_ + "\n");
  look_twice();
  EXPECT_THAT(reports, ElementsAre(HasSubstr("new TLS files: peer node-a")));
  EXPECT_FALSE(may_drain(token_));
  EXPECT_TRUE(may_drain(other_token_));
}

}  // namespace
}  // namespace weightmesh

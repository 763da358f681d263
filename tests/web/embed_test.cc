// Embedded files keep every byte, and get their content type.
#include <gtest/gtest.h>

#include <fstream>
#include <iterator>
#include <string>

#include "daemon/web/page_files.h"
#include "tests/testing/paths.h"

namespace weightmesh {
namespace {

std::string Read(const std::string& name) {
  std::ifstream file(SourcePath("tests/web/embedded/" + name), std::ios::binary);
  return {std::istreambuf_iterator<char>(file), {}};
}

TEST(EmbeddedFiles, AreTheFiles) {
  const absl::Span<const PageFile> files = PageFiles();
  ASSERT_EQ(files.size(), 2u);
  EXPECT_EQ(files[0].name, "index.html");
  EXPECT_EQ(files[0].content_type, "text/html; charset=utf-8");
  EXPECT_EQ(files[0].content, Read("index.html"));
  EXPECT_EQ(files[1].name, "bytes.png");
  EXPECT_EQ(files[1].content_type, "image/png");
  EXPECT_EQ(files[1].content.size(), 256u);
  EXPECT_EQ(files[1].content, Read("bytes.png"));
}

}  // namespace
}  // namespace weightmesh

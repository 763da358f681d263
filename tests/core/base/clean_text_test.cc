// CleanText makes text from other processes safe to print.
#include "daemon/core/base/clean_text.h"

#include <gtest/gtest.h>

namespace weightmesh {
namespace {

TEST(CleanText, KeepsTextAndMarksTheRest) {
  EXPECT_EQ(CleanText("plain · ünïcode 网", 100), "plain · ünïcode 网");
  EXPECT_EQ(CleanText("a\nb\x1b\x7f", 100), "a?b??");
  EXPECT_EQ(CleanText("\xc0\xaf\xed\xa0\x80\xf5\x80\xe7\xbd", 100), "?????????");  // not UTF-8
  EXPECT_EQ(CleanText("\xc2\x9b", 100), "??");                                     // a C1 control
  EXPECT_EQ(CleanText("abcdef", 4), "abcd…");
  EXPECT_EQ(CleanText("abc网", 5), "abc…");
  EXPECT_TRUE(IsCleanText("node/0 网"));
  EXPECT_FALSE(IsCleanText("node\t0"));
}

TEST(CleanText, MarksInvisibleAndBidirectionalCharacters) {
  for (const char* character : {"\u00ad", "\u061c", "\u200b", "\u200d", "\u200f", "\u2028",
                                "\u202e", "\u2066", "\u3164", "\ufeff", "\U000e0041"}) {
    const std::string middle = character;
    EXPECT_FALSE(IsCleanText("a" + middle + "b"));
    EXPECT_EQ(CleanText("a" + middle + "b", 100), "a" + std::string(middle.size(), '?') + "b");
  }
}

TEST(CleanText, KeepsTheJoinersThatScriptsNeed) {
  EXPECT_TRUE(IsCleanText("\u0645\u06cc\u200c\u0631\u0648\u062f"));     // Persian
  EXPECT_TRUE(IsCleanText("\U0001f469\u200d\U0001f52c \u2764\ufe0f"));  // emoji
  EXPECT_FALSE(IsCleanText("\u0645\u200c"));
  EXPECT_FALSE(IsCleanText("\u0645\u200c\u200c\u0631"));
}

}  // namespace
}  // namespace weightmesh

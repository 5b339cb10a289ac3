// The one parser of the specs that average gradients.
#include "training/spec.h"

#include <gmock/gmock.h>

#include "gradwire/lossy.h"
#include "support/error_testing.h"

namespace gradwire::training {
namespace {

using ::testing::ElementsAre;
using ::testing::HasSubstr;
using ::testing::Pair;

/// The spec of each of these tensors, in the order of their names.
auto plan_of_rules(std::string_view text, const std::vector<std::string>& names) {
  TrainingSpec spec = TrainingSpec::parse(text);
  spec.bind_rules(names);
  LossyState state(spec.text, 0, 1);
  for (const std::string& name : names) state.add_tensor({.name = name, .shape = {64, 64}});
  return state.plan();
}

TEST(TrainingSpec, IgnoresLineEndsBlankLinesAByteOrderMarkAndSpaces) {
  for (const std::string text : {
           "hhuff",
           "none",
           "bf16+lossless(level=3)",
           "auto",
           "dgc(keep=0.5)",
           "topk\nlossless\ta\tb\nqsgd\tc",
       }) {
    const TrainingSpec clean = TrainingSpec::parse(text);
    for (const std::string_view end : {"\n", "\r\n", "\r", " \n\n \t\n ", "\xC2\xA0\n"}) {
      std::string saved = "\xEF\xBB\xBF";
      for (const char c : "\n" + text + "\n") {
        const bool is_separator = std::string_view("\t(=+").find(c) != std::string_view::npos;
        const std::string padded = is_separator ? std::string{' ', c, ' '} : std::string{c};
        saved += c == '\n' ? std::string(end) : padded;
      }
      const TrainingSpec read = TrainingSpec::parse(saved);
      EXPECT_EQ(read.text, clean.text) << saved;
      EXPECT_EQ(read.canonical, clean.canonical) << saved;
      EXPECT_EQ(read.is_lossy, clean.is_lossy) << saved;
      EXPECT_EQ(is_lossy_method(saved), clean.is_lossy) << saved;
    }
  }
}

TEST(TrainingSpec, MayContinueOnTheNextLineWithinBrackets) {
  EXPECT_EQ(TrainingSpec::parse("dgc(\n\tkeep=0.5,\n\tclip=1\n)").text, "dgc(clip=1,keep=0.5)");
}

TEST(TrainingSpec, IsALossyMethodIfAnyOfItsRulesIs) {
  EXPECT_TRUE(is_lossy_method("topk\nlossless\tw"));
  EXPECT_TRUE(is_lossy_method("lossless(level=1)\ndgc\tw"));
  EXPECT_FALSE(is_lossy_method("auto\nlossless\tmethod.weight"));
}

TEST(TrainingSpec, LetsRanksDifferInTheirThreads) {
  const TrainingSpec spec = TrainingSpec::parse("lossless(threads=3)");
  EXPECT_EQ(spec.text, "lossless");
  EXPECT_EQ(spec.compress.threads, 3);
  EXPECT_EQ(spec.compress.level, 0);
  EXPECT_EQ(spec.piece_options(2).threads, 1);
}

TEST(TrainingSpec, GivesATensorTheFirstRuleThatMatchesIt) {
  EXPECT_THAT(
      plan_of_rules("topk\nqsgd\tb.[12]|a\ndgc\tb.1\tc\ncast\t?", {"a", "b.1", "b.3", "c", "d"}),
      ElementsAre(Pair("a", "qsgd"), Pair("b.1", "qsgd"), Pair("b.3", "topk"), Pair("c", "dgc"),
                  Pair("d", "cast")));
}

TEST(TrainingSpec, TakesATensorsOwnNameForNoPattern) {
  EXPECT_THAT(plan_of_rules("topk\nqsgd\tw[0]", {"w0", "w[0]"}),
              ElementsAre(Pair("w0", "topk"), Pair("w[0]", "qsgd")));
}

TEST(TrainingSpec, RefusesARuleThatMatchesNothing) {
  const auto error_of = [](std::string_view text) {
    return testing::refusal(ErrorKind::invalid_argument,
                            [text] { plan_of_rules(text, {"body.weight", "head.weight"}); });
  };
  EXPECT_EQ(error_of("topk\nqsgd\tbody.*\nlossless\tbody.weight\thead"),
            "rule 2 (lossless): 'head' matches no tensor (did you mean 'head.weight'?)");
  EXPECT_THAT(error_of("topk\nlossless\thead.weight,body.weight"), HasSubstr("write 'a|b'"));
  EXPECT_THAT(error_of("topk\nlossless"), HasSubstr("names no tensor"));
  EXPECT_THAT(error_of("topk\nlossless\thead.weight # exact"), HasSubstr("a line of its own"));
  EXPECT_THAT(error_of("topk\nlossless\thead.* body.*"), HasSubstr("spaces do not separate"));
}

TEST(TrainingSpec, RefusesARuleThatEarlierOnesHide) {
  const auto error_of = [](std::string_view text) {
    return testing::refusal(ErrorKind::invalid_argument,
                            [text] { plan_of_rules(text, {"a", "b"}); });
  };
  EXPECT_THAT(error_of("topk\nqsgd\t*\nlossless\tb"),
              HasSubstr("rule 2 (lossless) never applies, because earlier rules take all its "
                        "tensors, as rule 1 takes 'b'"));
  EXPECT_THAT(error_of("topk\nqsgd\ta\ndgc\tb\nlossless\t?"), HasSubstr("rule 3 (lossless) never"));
  EXPECT_THAT(error_of("topk\nlossless\t*\nqsgd\tb"), HasSubstr("rule 2 (qsgd) never"));
  EXPECT_THAT(plan_of_rules("topk\nlossless\t*\nhhuff\ta", {"a"}),
              ElementsAre(Pair("a", "lossless")));
  EXPECT_THAT(plan_of_rules("topk\nqsgd\t*\nQSGD( )\ta", {"a"}), ElementsAre(Pair("a", "qsgd")));
  EXPECT_THAT(error_of("topk\nqsgd\ta\ndgc\tb\nqsgd\t?"), HasSubstr("as rule 2 takes 'b'"));
}

TEST(TrainingSpec, TakesCommentsAndSpacesForTabs) {
  const std::string clean =
      TrainingSpec::parse("topk(keep=0.5)\nlossless\ta\tb\nqsgd(levels=3)\tc").text;
  for (const char* const text : {
           "topk(keep=0.5)\nlossless a  b\nqsgd (levels = 3)    c",
           "# (\ntopk(keep=0.5) # all\n  # two\tnames\nlossless a b # "
           "ok\nqsgd(levels=3)\tc\n#",
           "topk(  # a half :)\n keep=0.5\n)\nlossless a\tb\r\nqsgd(levels=3) c",
       }) {
    EXPECT_EQ(TrainingSpec::parse(text).text, clean) << text;
  }
  EXPECT_EQ(TrainingSpec::parse("# exact\nhhuff  # fast\n").text, "hhuff");
  EXPECT_THAT(plan_of_rules("topk\nqsgd\t#0\tlayer #1", {"#0", "layer", "layer #1"}),
              ElementsAre(Pair("#0", "qsgd"), Pair("layer", "topk"), Pair("layer #1", "qsgd")));
}

}  // namespace
}  // namespace gradwire::training

// Parses and standardises the data, and draws rows.
#include "client/examples/dataset.h"

#include <algorithm>
#include <array>
#include <cerrno>
#include <cmath>
#include <cstdlib>
#include <cstring>
#include <fstream>
#include <numeric>
#include <sstream>
#include <stdexcept>
#include <utility>

namespace letter {
namespace {

constexpr int kFeatureMax = 15;

// Rows [0, train_end) are for training, and rows [train_end, score_end) for scoring.
struct Bounds {
  size_t train_end;
  size_t score_end;
};

Bounds BoundsOf(ScoreOn score_on) {
  return score_on == ScoreOn::kTest ? Bounds{16000, kFileRows} : Bounds{14000, 16000};
}

// The fields of a line, without the quotes and spaces around them and without empty ones at its
// end. Where semicolons or tabs separate the fields, a comma is a decimal comma.
std::vector<std::string> FieldsOf(std::string line) {
  constexpr char kPadding[] = " \t\"'";
  line.erase(line.find_last_not_of(" \t") + 1);
  const bool has_decimal_commas = line.find_first_of(";\t") != std::string::npos;
  if (has_decimal_commas) std::ranges::replace(line, ',', '.');
  std::vector<std::string> fields;
  for (size_t begin = 0, end = 0; end != std::string::npos; begin = end + 1) {
    end = line.find_first_of(",;\t", begin);
    std::string& field = fields.emplace_back(line.substr(begin, end - begin));
    field.erase(field.find_last_not_of(kPadding) + 1);
    field.erase(0, field.find_first_not_of(kPadding));
  }
  while (!fields.empty() && fields.back().empty()) fields.pop_back();
  return fields;
}

// Appends the row "T,2,8,…": a letter and kFeatures whole numbers from 0 to 15, which may be spelt
// like 3.0. Returns "", or what is wrong with the row; `rows` is then unchanged.
std::string AppendRow(const std::vector<std::string>& fields, Rows* rows) {
  if (fields.size() != 1 + kFeatures) {
    return "it has " + std::to_string(fields.size()) + " columns";
  }
  const std::string& label = fields[0];
  if (label.size() != 1 || label < "A" || label > "Z") return "column 1 is no capital letter";
  std::array<float, kFeatures> inputs{};
  for (size_t k = 1; k < fields.size(); ++k) {
    const char* const begin = fields[k].c_str();
    char* end = nullptr;
    const double value = std::strtod(begin, &end);
    const bool is_number = end != begin && end == begin + fields[k].size();
    if (!is_number || value != std::floor(value) || value < 0 || value > kFeatureMax) {
      return "column " + std::to_string(k + 1) + " is no whole number from 0 to 15";
    }
    inputs[k - 1] = static_cast<float>(value);
  }
  rows->inputs.insert(rows->inputs.end(), inputs.begin(), inputs.end());
  rows->labels.push_back(label[0] - 'A');
  return "";
}

// The lines of a text, whether they end in LF, CR LF or CR.
std::vector<std::string> LinesOf(std::istream& text) {
  std::vector<std::string> lines;
  for (std::string piece; std::getline(text, piece);) {
    std::istringstream parts(piece.ends_with('\r') ? piece : piece + '\r');
    for (std::string line; std::getline(parts, line, '\r');) lines.push_back(line);
  }
  return lines;
}

// Skips empty rows, and the titles above the first row of data. The number of rows is known, so a
// damaged row cannot pass for a title.
Rows ReadFile(const std::string& path) {
  static const std::string kCure =
      "; give the UCI file letter-recognition.data with --data (the weightmesh sources keep it in "
      "client/examples/data)";
  std::ifstream file(path);
  if (!file) {
    throw std::runtime_error("cannot open data file '" + path + "': " + std::strerror(errno) +
                             kCure);
  }
  Rows rows;
  size_t line_number = 0;
  std::string problem;  // of the last line that is not a row of data
  for (std::string& line : LinesOf(file)) {
    ++line_number;
    if (line.starts_with("\xFF\xFE") || line.starts_with("\xFE\xFF")) {
      throw std::runtime_error("data file '" + path + "' is in UTF-16; save it as UTF-8");
    }
    if (line.starts_with("\xEF\xBB\xBF")) line.erase(0, 3);  // a spreadsheet's byte order mark
    const std::vector<std::string> fields = FieldsOf(line);
    const std::string wrong = fields.empty() ? "" : AppendRow(fields, &rows);
    if (wrong.empty()) continue;
    problem = "line " + std::to_string(line_number) +
              ": expected a capital letter and 16 whole numbers, but " + wrong;
    if (rows.size() > 0) throw std::runtime_error("data file '" + path + "', " + problem + kCure);
  }
  if (file.bad()) {
    throw std::runtime_error("cannot read data file '" + path + "': " + std::strerror(errno) +
                             kCure);
  }
  if (rows.size() != kFileRows) {
    throw std::runtime_error("data file '" + path + "' has " + std::to_string(rows.size()) +
                             " rows instead of " + std::to_string(kFileRows) +
                             (problem.empty() ? "" : " (skipped " + problem + ")") + kCure);
  }
  return rows;
}

Rows Slice(const Rows& rows, size_t begin, size_t end) {
  Rows slice;
  slice.inputs.assign(rows.inputs.begin() + static_cast<ptrdiff_t>(begin * kFeatures),
                      rows.inputs.begin() + static_cast<ptrdiff_t>(end * kFeatures));
  slice.labels.assign(rows.labels.begin() + static_cast<ptrdiff_t>(begin),
                      rows.labels.begin() + static_cast<ptrdiff_t>(end));
  return slice;
}

// Maps `feature` of all rows to mean 0 and variance 1 over the training rows.
void StandardiseFeature(size_t feature, Split* split) {
  double sum = 0;
  double sum_of_squares = 0;
  const std::vector<float>& inputs = split->train.inputs;
  for (size_t i = feature; i < inputs.size(); i += kFeatures) {
    sum += inputs[i];
    sum_of_squares += static_cast<double>(inputs[i]) * inputs[i];
  }
  const auto count = static_cast<double>(split->train.size());
  const double mean = sum / count;
  const double deviation = std::sqrt(sum_of_squares / count - mean * mean);
  for (Rows* rows : {&split->train, &split->score}) {
    for (size_t i = feature; i < rows->inputs.size(); i += kFeatures) {
      rows->inputs[i] = static_cast<float>((rows->inputs[i] - mean) / deviation);
    }
  }
}

}  // namespace

Split LoadLetter(const std::string& path, ScoreOn score_on) {
  const Rows rows = ReadFile(path);
  const Bounds bounds = BoundsOf(score_on);
  Split split{Slice(rows, 0, bounds.train_end), Slice(rows, bounds.train_end, bounds.score_end)};
  for (size_t feature = 0; feature < kFeatures; ++feature) StandardiseFeature(feature, &split);
  return split;
}

std::mt19937_64 SeededGenerator(uint64_t seed, const std::string& purpose, uint64_t index) {
  std::vector<uint32_t> words = {static_cast<uint32_t>(seed), static_cast<uint32_t>(seed >> 32),
                                 static_cast<uint32_t>(index), static_cast<uint32_t>(index >> 32)};
  words.insert(words.end(), purpose.begin(), purpose.end());
  std::seed_seq sequence(words.begin(), words.end());
  return std::mt19937_64(sequence);
}

void Shuffle(std::vector<size_t>& values, std::mt19937_64& generator) {
  for (size_t i = values.size(); i > 1; --i) std::swap(values[i - 1], values[generator() % i]);
}

std::vector<size_t> ShardRows(size_t row_count, size_t replica, size_t replicas, uint64_t seed) {
  std::vector<size_t> all(row_count);
  std::iota(all.begin(), all.end(), size_t{0});
  std::mt19937_64 generator = SeededGenerator(seed, "shards");
  Shuffle(all, generator);
  std::vector<size_t> shard;
  for (size_t r = replica; r < row_count; r += replicas) shard.push_back(all[r]);
  return shard;
}

BatchSampler::BatchSampler(const Rows* rows, std::vector<size_t> shard, std::mt19937_64 generator)
    : rows_(rows), order_(std::move(shard)), next_(order_.size()), generator_(generator) {}

void BatchSampler::Next(size_t batch_size, Rows* batch) {
  batch->inputs.resize(batch_size * kFeatures);
  batch->labels.resize(batch_size);
  for (size_t i = 0; i < batch_size; ++i) {
    Refill();
    const size_t row = order_[next_++];
    std::copy_n(&rows_->inputs[row * kFeatures], kFeatures, &batch->inputs[i * kFeatures]);
    batch->labels[i] = rows_->labels[row];
  }
}

void BatchSampler::Skip(size_t row_count) {
  while (row_count > 0) {
    Refill();
    const size_t skipped = std::min(row_count, order_.size() - next_);
    next_ += skipped;
    row_count -= skipped;
  }
}

void BatchSampler::Refill() {
  if (next_ < order_.size()) return;
  Shuffle(order_, generator_);
  next_ = 0;
}

}  // namespace letter

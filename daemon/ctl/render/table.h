// Table: text in aligned columns.
#pragma once

#include <cstddef>
#include <string>
#include <vector>

namespace weightmesh::ctl {

enum class Align { kLeft, kRight };

struct Column {
  std::string title;
  Align align = Align::kLeft;
  bool is_optional = false;  // left out if all of its cells are "-"
};

class Table {
 public:
  explicit Table(std::vector<Column> columns);

  // Drops extra cells; missing cells are empty. Control characters and bytes that are not UTF-8
  // become '?', because a cell may hold text that a hostile daemon sent.
  void AddRow(const std::vector<std::string>& cells);

  size_t rows() const { return rows_.size(); }

  // The titles, and a line for each row, or "(none)". Two spaces separate columns; lines have no
  // trailing spaces.
  std::string ToText() const;

 private:
  std::vector<Column> columns_;
  std::vector<std::vector<std::string>> rows_;
};

}  // namespace weightmesh::ctl

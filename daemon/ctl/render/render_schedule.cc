// Schedules as text.
#include <cstddef>
#include <map>
#include <string>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/ctl/render/render.h"
#include "daemon/ctl/render/table.h"
#include "daemon/ctl/render/units.h"

namespace weightmesh::ctl {
namespace {

std::string Title(const v1::ScheduleTable& table) {
  return absl::StrCat("run ", table.run_id(), ", round ", table.round(), ", ",
                      EnumWord(v1::Schedule_Name(table.schedule()), "SCHEDULE_"));
}

}  // namespace

std::string RenderSchedule(const v1::ScheduleTable& table) {
  Table rows({{"READER"}, {"PULLS FROM"}});
  for (const v1::Assignment& assignment : table.assignments()) {
    rows.AddRow({assignment.reader_name(), assignment.source_name()});
  }
  return absl::StrCat(Title(table), ", segment ", table.segment(), "\n\n", rows.ToText());
}

std::string RenderScheduleMatrix(const std::vector<v1::ScheduleTable>& tables) {
  std::vector<Column> columns = {{"#", Align::kRight}, {"READER"}};
  for (const v1::ScheduleTable& table : tables) {
    columns.push_back({absl::StrCat("S", table.segment()), Align::kRight});
  }
  std::map<std::string, size_t> numbers;        // by replica_id
  std::vector<std::vector<std::string>> cells;  // by number
  const v1::ScheduleTable& first = tables.front();
  for (const v1::Assignment& assignment : first.assignments()) {
    if (!numbers.emplace(assignment.reader(), cells.size()).second) continue;
    cells.push_back({absl::StrCat(cells.size()), assignment.reader_name()});
  }
  for (const v1::ScheduleTable& table : tables) {
    for (std::vector<std::string>& row : cells) row.emplace_back();
    for (const v1::Assignment& assignment : table.assignments()) {
      const auto reader = numbers.find(assignment.reader());
      if (reader == numbers.end()) continue;
      const auto source = numbers.find(assignment.source());
      std::string& cell = cells[reader->second].back();
      absl::StrAppend(&cell, cell.empty() ? "" : ",",
                      source == numbers.end() ? "-" : absl::StrCat(source->second));
    }
  }
  Table rows(std::move(columns));
  for (const std::vector<std::string>& row : cells) rows.AddRow(row);
  return absl::StrCat(Title(first), "; each cell: the number of the replica pulled from\n\n",
                      rows.ToText());
}

}  // namespace weightmesh::ctl

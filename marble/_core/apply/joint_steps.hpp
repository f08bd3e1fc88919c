// The payloads of two-phase commit steps (marble/model/joint_changes.py).
//
// Ownership: what is returned owns its memory. Thread safety: pure.
#pragma once

#include <algorithm>
#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include "apply/change_parts.hpp"

namespace marble {

// A row of STEP_SCHEMA.
struct JointStep {
  uint8_t kind = 0;
  uint64_t transaction = 0;
  uint32_t group = 0;
  std::vector<uint64_t> times, numbers;
  uint32_t sender = 0;
};

inline Result<std::shared_ptr<Buffer>> EncodeStepRow(const JointStep& step) {
  const uint32_t time_ends[] = {0, static_cast<uint32_t>(step.times.size())}, number_ends[] = {0, static_cast<uint32_t>(step.numbers.size())};
  DirectWriter writer(8);
  writer.AddColumn(1, std::span(&step.kind, 1));
  writer.AddColumn(1, std::span(&step.transaction, 1));
  writer.AddColumn(1, std::span(&step.group, 1));
  writer.AddColumn(1, time_ends);
  writer.AddColumn(step.times.size(), step.times);
  writer.AddColumn(1, number_ends);
  writer.AddColumn(step.numbers.size(), step.numbers);
  writer.AddColumn(1, std::span(&step.sender, 1));
  return writer.Finish();
}

// Reads the IPC layout that marble and Arrow C++ write.
inline bool ReadDirectStep(const std::shared_ptr<Buffer>& row, JointStep* step) {
  DirectReader reader(row);
  const auto take = [&reader]<typename T>(T* value) {
    std::span<const T> values;
    if (!reader.TakeValues(1, &values)) return false;
    *value = values[0];
    return true;
  };
  const auto take_list = [&reader](std::vector<uint64_t>* list) {
    std::span<const int32_t> ends;
    std::span<const uint64_t> items;
    if (!reader.TakeEnds(1, &ends) || !reader.TakeValues(static_cast<size_t>(ends.back()), &items)) return false;
    list->assign(items.begin(), items.end());
    return true;
  };
  return reader.Open() && reader.rows() == 1 && take(&step->kind) && take(&step->transaction) && take(&step->group) && take_list(&step->times) &&
         take_list(&step->numbers) && take(&step->sender) && reader.at_end();
}

// Converts any other valid IPC layout to that one.
inline Result<std::shared_ptr<Buffer>> NormalizeStep(const std::shared_ptr<Buffer>& payload) {
  const auto numbers = arrow::list(arrow::uint64());
  const auto schema = arrow::schema({{"kind", arrow::uint8()}, {"transaction", arrow::uint64()}, {"group", arrow::uint32()}, {"times", numbers},
                                     {"numbers", numbers}, {"sender", arrow::uint32()}});
  ARROW_ASSIGN_OR_RAISE(const auto row, DecodePayload(payload, schema));
  ARROW_RETURN_NOT_OK(row->ValidateFull());
  return EncodePayload(*row);
}

// Reads which step a JOINT is.
inline Status ReadStep(const std::shared_ptr<Buffer>& payload, JointStep* step) noexcept {
  return Guarded([&]() -> Status {
    PartColumns all;
    ARROW_RETURN_NOT_OK(all.Read(payload, /*conditional=*/true));
    if (all.kinds[0] != kStep || all.payloads[0].empty()) return Status::Invalid("the first part is no step");
    if (ReadDirectStep(all.Payload(0), step)) return Status::OK();
    ARROW_ASSIGN_OR_RAISE(const auto row, NormalizeStep(all.Payload(0)));
    return ReadDirectStep(row, step) ? Status::OK() : Status::Invalid("a step is one row without nulls");
  });
}

// A slice of a batch of entries would keep all of them alive.
inline Status CopyPayload(const Buffer& payload, std::shared_ptr<Buffer>* copy) noexcept { return payload.CopySlice(0, payload.size()).Value(copy); }

// Whether two JOINTs are well-formed and have the same operations.
inline bool HaveSameOperations(const std::shared_ptr<Buffer>& one, const std::shared_ptr<Buffer>& other) {
  auto ones = PartsOf(kJoint, 0, one), others = PartsOf(kJoint, 0, other);
  if (ones.status().IsOutOfMemory()) throw std::bad_alloc();
  if (!ones.ok() || !others.ok()) return false;
  for (auto* parts : {&*ones, &*others}) std::erase_if(*parts, [](const ChangePart& part) { return part.is_condition(); });
  return std::ranges::equal(*ones, *others, [](const ChangePart& a, const ChangePart& b) {
    return a.kind == b.kind && a.table == b.table && a.columns == b.columns && a.payload->Equals(*b.payload);
  });
}

// Whether `part` is valid for the current schema of `table`, and is no range delete.
inline bool CheckPart(const ChangePart& part, const PlainTable& table) { return part.table == table.id && RowsOf(part, table).ok(); }

}  // namespace marble

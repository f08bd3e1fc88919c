// Which rows of a table with a time to live are gone, and with what others are stamped, as marble/model/table_options.py says it.
//
// Ownership: what is returned owns its values. Thread safety: pure.
// Invariant: time is that of an entry or a watermark, never a clock's.
#pragma once

#include <arrow/array/data.h>
#include <arrow/buffer.h>
#include <arrow/record_batch.h>
#include <arrow/result.h>

#include <algorithm>
#include <cstdint>
#include <limits>
#include <memory>
#include <utility>

namespace marble {

struct Expiry {
  using Wide = __int128_t;

  int column = -1;      // below 0: all rows stay
  int64_t ttl_us = 0;
  int64_t unit_ns = 1;  // of that column
  bool stamped = false;
  bool by_watermark = false;

  bool exists() const { return column >= 0; }

  // The highest value of the TTL column that has expired at `time_us`.
  int64_t Until(Wide time_us) const { return InUnits<int64_t>(time_us - ttl_us); }
  // Whether a row has expired, given that value.
  static bool IsUpTo(const arrow::ArrayData& times, int64_t row, int64_t until) {
    return !times.IsNull(row) && (IsNarrow(times) ? times.GetValues<int32_t>(1)[row] : times.GetValues<int64_t>(1)[row]) <= until;
  }

  // `rows` as an entry of `time_us` writes them.
  arrow::Result<std::shared_ptr<arrow::RecordBatch>> Stamp(std::shared_ptr<arrow::RecordBatch> rows, uint64_t time_us) const {
    if (!stamped) return rows;
    auto columns = rows->column_data();
    auto& times = columns[static_cast<size_t>(column)];
    int64_t time = InUnits<int64_t>(time_us);
    if (times->type->id() == arrow::Type::DATE64) time -= time % kDayMs;
    ARROW_ASSIGN_OR_RAISE(times, IsNarrow(*times) ? Filled(*times, InUnits<int32_t>(time_us)) : Filled(*times, time));
    return arrow::RecordBatch::Make(rows->schema(), rows->num_rows(), std::move(columns));
  }

 private:
  static constexpr int64_t kDayMs = 86'400'000;

  static bool IsNarrow(const arrow::ArrayData& times) { return times.type->id() == arrow::Type::DATE32; }

  // Rounded down, and the nearest that fits.
  template <typename Number>
  Number InUnits(Wide time_us) const {
    const Wide ns = time_us * 1000, units = ns / unit_ns - (ns % unit_ns < 0);
    return static_cast<Number>(std::clamp<Wide>(units, std::numeric_limits<Number>::min(), std::numeric_limits<Number>::max()));
  }

  template <typename Number>
  static arrow::Result<std::shared_ptr<arrow::ArrayData>> Filled(const arrow::ArrayData& like, Number value) {
    ARROW_ASSIGN_OR_RAISE(std::shared_ptr<arrow::Buffer> values, arrow::AllocateBuffer(like.length * static_cast<int64_t>(sizeof(Number))));
    std::fill_n(values->mutable_data_as<Number>(), like.length, value);
    return arrow::ArrayData::Make(like.type, like.length, {nullptr, std::move(values)}, 0);
  }
};

}  // namespace marble

// What a client and a node say to each other on a stream for many partitions of a table: see marble/_core/node/partition_writes.hpp.
#pragma once

#include <cstdint>
#include <cstring>
#include <memory>
#include <string>
#include <vector>

#include "arrow/buffer.h"

namespace marble {

#pragma pack(push, 1)
// What a message's metadata has for each write in it, in the order of its rows.
struct PartWrite {
  uint64_t line;
  uint64_t session, sequence;
  uint32_t group, table;
  uint32_t rows;
  uint32_t begins;  // 1: the first of its line. What follows one that has ended is passed over.
};
// One answer: the next write of this line that has none is durable, at `index` of its partition's log. Or one of the following.
struct PartAnswer {
  uint64_t line, index;
};
#pragma pack(pop)
static_assert(sizeof(PartWrite) == 40 && sizeof(PartAnswer) == 16);

constexpr uint64_t kRefused = UINT64_MAX;  // the line has ended, and what has no answer was not written
constexpr uint64_t kUnknown = 0;           // the line has ended, and nobody here can tell what became of the rest
constexpr uint64_t kNoLine = 0;            // in place of one, with either of these:
constexpr uint64_t kStops = 0, kBegins = 1;

template <typename T>
std::shared_ptr<arrow::Buffer> ToBytes(const std::vector<T>& items) {
  return arrow::Buffer::FromString(std::string(reinterpret_cast<const char*>(items.data()), items.size() * sizeof(T)));
}
// None if that is no whole number of them.
template <typename T>
std::vector<T> FromBytes(const std::shared_ptr<arrow::Buffer>& bytes) {
  const auto size = bytes == nullptr ? 0 : static_cast<size_t>(bytes->size());
  std::vector<T> items(size % sizeof(T) == 0 ? size / sizeof(T) : 0);
  if (!items.empty()) std::memcpy(items.data(), bytes->data(), size);
  return items;
}

}  // namespace marble

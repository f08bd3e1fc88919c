// Kinds of rows in the log that say something of their group and are no entries.
#pragma once

#include <cstdint>

namespace marble {

constexpr uint8_t kHardState = 1;  // EntryKind.HARD_STATE
constexpr uint8_t kSnapshot = 11;  // EntryKind.SNAPSHOT

}  // namespace marble

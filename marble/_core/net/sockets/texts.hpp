// Lists of texts as one: each has its length before it, in four bytes.
#pragma once

#include <cstdint>
#include <cstring>
#include <string>
#include <string_view>
#include <vector>

namespace marble {

using Texts = std::vector<std::string>;

inline std::string Joined(const Texts& texts) {
  std::string joined;
  for (const std::string& text : texts) {
    const auto bytes = static_cast<uint32_t>(text.size());
    joined.append(reinterpret_cast<const char*>(&bytes), sizeof(bytes));
    joined += text;
  }
  return joined;
}

// None if `joined` is not such a list.
inline Texts Split(std::string_view joined) {
  Texts texts;
  while (!joined.empty()) {
    uint32_t bytes = 0;
    if (joined.size() < sizeof(bytes)) return {};
    std::memcpy(&bytes, joined.data(), sizeof(bytes));
    joined.remove_prefix(sizeof(bytes));
    if (joined.size() < bytes) return {};
    texts.emplace_back(joined.substr(0, bytes));
    joined.remove_prefix(bytes);
  }
  return texts;
}

}  // namespace marble

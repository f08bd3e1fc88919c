// What the thread that flushes a connection can afford.
#pragma once

namespace marble {

constexpr int kWaits = 0;        // It blocks for the answer next, so it may also write the log itself.
constexpr int kMayBlock = 1;     // It may wait for the network.
constexpr int kNeverBlocks = 2;  // An event loop, or a thread that delivers answers.

}  // namespace marble

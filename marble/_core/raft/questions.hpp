// The questions by which a node has its reads confirmed: one is under way at a time, and all reads that come meanwhile share the next.
//
// Thread safety: none.
// Invariants:
//  1. A read gets the number of a question that has not been asked yet.
//  2. No number is used twice on one stream to a peer, so a late answer is never taken for that of a later question.
#pragma once

#include <cstdint>

namespace marble {

class Questions {
 public:
  // `before`: the `last` of whoever asked on the same streams before.
  explicit Questions(uint64_t before) : wanted_(before), asked_(before), decided_(before) {}

  // A read has come: returns the number of the question that confirms it.
  uint64_t AddRead() { return wanted_ = asked_ + 1; }
  // Begins the next question, if none is under way and reads wait for it. Returns whether it has.
  bool GoOn() {
    if (is_open() || asked_ == wanted_) return false;
    asked_ = wanted_;
    return true;
  }
  // The reads of the question that is under way may be answered.
  void Confirm() { decided_ = asked_; }
  // Nobody is to confirm the reads that wait. They have to be asked for anew.
  void GiveUp() { given_up_ = decided_ = asked_ = wanted_; }

  bool is_open() const { return decided_ != asked_; }
  uint64_t asked() const { return asked_; }
  uint64_t last() const { return wanted_; }
  // Whether the reads of `question` are confirmed.
  bool confirms(uint64_t question) const { return question <= decided_ && question > given_up_; }
  // Whether they never will be.
  bool gave_up(uint64_t question) const { return question <= given_up_; }

 private:
  uint64_t wanted_;  // by reads: the same as the next, or one more
  uint64_t asked_;
  uint64_t decided_;
  uint64_t given_up_ = 0;  // the last one that brought no answer
};

}  // namespace marble

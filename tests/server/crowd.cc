// How many of a thousand callers are awake: when they have their answers; when the first has waited long for Python's lock; in a child that is
// forked then; and all in all.

#include <sys/wait.h>

#include <iostream>

#include "threads/callers.hpp"

int main() {
  using marble::Caller;
  const auto waking = std::make_shared<std::atomic<int64_t>>(0);
  std::vector<marble::CallerRef> callers;
  for (int i = 0; i < 1000; ++i) callers.push_back(std::make_shared<Caller>(waking, 60));
  Caller::Tell(callers);
  std::cout << Caller::Shared()->awake << "\n";

  callers.front()->woken_ -= Caller::kCrowded;
  callers.front()->Leave();
  std::cout << Caller::Shared()->awake << "\n";

  int status = 0;
  if (fork() == 0) _exit(static_cast<int>(Caller::Shared()->awake));
  wait(&status);
  std::cout << WEXITSTATUS(status) << "\n";

  int woken = 1;
  for (; woken < std::ssize(callers) && callers[woken]->turn_ != 0; ++woken) callers[woken]->Leave();
  std::cout << woken << "\n";
}

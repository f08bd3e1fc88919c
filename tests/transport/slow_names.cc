// For LD_PRELOAD: the name twice.test has two addresses, of which its name server tells after 0.4 s.
#include <dlfcn.h>
#include <netdb.h>
#include <unistd.h>

#include <cstring>

extern "C" int getaddrinfo(const char* host, const char* port, const addrinfo* wanted, addrinfo** found) {
  const auto ask = reinterpret_cast<decltype(&getaddrinfo)>(dlsym(RTLD_NEXT, "getaddrinfo"));
  const bool is_number = wanted != nullptr && (wanted->ai_flags & AI_NUMERICHOST) != 0;
  if (host == nullptr || is_number || std::strcmp(host, "twice.test") != 0) return ask(host, port, wanted, found);
  usleep(400'000);
  if (const int error = ask("127.0.0.1", port, wanted, found)) return error;
  addrinfo* last = *found;
  while (last->ai_next != nullptr) last = last->ai_next;
  return ask("127.0.0.2", port, wanted, &last->ai_next);
}

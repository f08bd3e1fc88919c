// TLS on a plain socket, for two ends that have a secret from a call over Flight, where certificates were checked (RFC 8446, 2.2).
//
// It is OpenSSL's, as Python's own module has it: found when it is needed, since libarrow_flight carries another one that it shows nobody.
//
// OpenSSL never has the socket: that blocks as it does without TLS, which wakes its reader sooner than to poll, and takes several records at once.
//
// Thread safety: one thread reads and one writes, at the same time. Both may have to wait for the socket, never for each other.
// Invariant: a session begins only with who has proved that he has the secret. TLS lets a server pass it over, and show a certificate instead.
#pragma once

#include <dlfcn.h>

#include <algorithm>
#include <cerrno>
#include <cstdint>
#include <cstring>
#include <memory>
#include <mutex>
#include <new>
#include <string>
#include <utility>
#include <vector>

#include "net/sockets/send_parts.hpp"
#include "net/sockets/socket_reader.hpp"

namespace marble {

// The functions of libssl and libcrypto that are used here, since their headers need not be there when marble is built.
struct OpenSsl {
  using PskClient = unsigned (*)(void* ssl, const char* hint, char* name, unsigned name_max, unsigned char* key, unsigned key_max);
  using PskServer = unsigned (*)(void* ssl, const char* name, unsigned char* key, unsigned key_max);

  const void* (*TLS_method)();
  void* (*SSL_CTX_new)(const void* method);
  void (*SSL_CTX_free)(void* context);
  long (*SSL_CTX_ctrl)(void* context, int command, long value, void* more);
  int (*SSL_CTX_set_ciphersuites)(void* context, const char* names);
  int (*SSL_CTX_set_num_tickets)(void* context, size_t count);
  void (*SSL_CTX_set_psk_client_callback)(void* context, PskClient callback);
  void (*SSL_CTX_set_psk_server_callback)(void* context, PskServer callback);
  void* (*SSL_new)(void* context);
  void (*SSL_free)(void* ssl);
  int (*SSL_set_ex_data)(void* ssl, int index, void* data);
  void* (*SSL_get_ex_data)(const void* ssl, int index);
  void (*SSL_set_bio)(void* ssl, void* reads, void* writes);
  int (*SSL_connect)(void* ssl);
  int (*SSL_accept)(void* ssl);
  int (*SSL_session_reused)(const void* ssl);
  int (*SSL_read)(void* ssl, void* to, int bytes);
  int (*SSL_write)(void* ssl, const void* from, int bytes);
  int (*SSL_key_update)(void* ssl, int type);
  int (*SSL_has_pending)(const void* ssl);
  int (*SSL_get_error)(const void* ssl, int result);
  unsigned long (*ERR_peek_error)();
  void (*ERR_clear_error)();
  void* (*BIO_meth_new)(int type, const char* name);
  int (*BIO_meth_set_read)(void* method, int (*read)(void* bio, char* to, int bytes));
  int (*BIO_meth_set_write)(void* method, int (*write)(void* bio, const char* from, int bytes));
  int (*BIO_meth_set_ctrl)(void* method, long (*control)(void* bio, int command, long value, void* more));
  void* (*BIO_new)(const void* method);
  void (*BIO_set_init)(void* bio, int ready);
  void (*BIO_set_data)(void* bio, void* data);
  void* (*BIO_get_data)(void* bio);
  void (*BIO_set_flags)(void* bio, int flags);
  void (*BIO_clear_flags)(void* bio, int flags);

  // Null if there is none, or one that is too old.
  static const OpenSsl* Get() {
    static const OpenSsl* found = [] {
      const OpenSsl* pythons = Find(RTLD_NOLOAD);
      return pythons != nullptr ? pythons : Find(0);
    }();
    return found;
  }

 private:
  static const OpenSsl* Find(int flags) {
    for (const char* version : {"4", "3", "1.1"}) {
      void* library = dlopen(("libssl.so." + std::string(version)).c_str(), RTLD_NOW | RTLD_LOCAL | flags);
      if (library == nullptr) continue;
      auto* made = new OpenSsl{};
      bool whole = true;
      const auto find = [&](auto* function, const char* name) {
        *reinterpret_cast<void**>(function) = dlsym(library, name);  // Also in the libcrypto that it needs.
        whole &= *function != nullptr;
      };
#define MARBLE_FIND(name) find(&made->name, #name)
      MARBLE_FIND(TLS_method), MARBLE_FIND(SSL_CTX_new), MARBLE_FIND(SSL_CTX_free), MARBLE_FIND(SSL_CTX_ctrl);
      MARBLE_FIND(SSL_CTX_set_ciphersuites), MARBLE_FIND(SSL_CTX_set_num_tickets);
      MARBLE_FIND(SSL_CTX_set_psk_client_callback), MARBLE_FIND(SSL_CTX_set_psk_server_callback);
      MARBLE_FIND(SSL_new), MARBLE_FIND(SSL_free), MARBLE_FIND(SSL_set_ex_data), MARBLE_FIND(SSL_get_ex_data), MARBLE_FIND(SSL_set_bio);
      MARBLE_FIND(SSL_connect), MARBLE_FIND(SSL_accept), MARBLE_FIND(SSL_session_reused), MARBLE_FIND(SSL_read), MARBLE_FIND(SSL_write);
      MARBLE_FIND(SSL_has_pending), MARBLE_FIND(SSL_get_error), MARBLE_FIND(ERR_peek_error), MARBLE_FIND(ERR_clear_error);
      MARBLE_FIND(BIO_meth_new), MARBLE_FIND(BIO_meth_set_read), MARBLE_FIND(BIO_meth_set_write), MARBLE_FIND(BIO_meth_set_ctrl);
      MARBLE_FIND(BIO_new), MARBLE_FIND(BIO_set_init), MARBLE_FIND(BIO_set_data), MARBLE_FIND(BIO_get_data);
      MARBLE_FIND(BIO_set_flags), MARBLE_FIND(BIO_clear_flags), MARBLE_FIND(SSL_key_update);
#undef MARBLE_FIND
      if (whole) return made;
      delete made;
    }
    return nullptr;
  }
};

// One end of a connection, on a socket that blocks. It begins with `Connect` or `Accept`.
class TlsSession {
 public:
  // Gives the secret of who says this name; empty: nobody has it.
  class Keys {
   public:
    virtual ~Keys() = default;
    virtual std::string KeyOf(const std::string& name) = 0;
  };

  // `reader` outlives this.
  explicit TlsSession(SocketReader* reader) : reader_(reader), in_(new char[kInBytes]) {}
  ~TlsSession() {
    if (ssl_ != nullptr) lib_->SSL_free(ssl_);
    if (context_ != nullptr) lib_->SSL_CTX_free(context_);
  }
  TlsSession(const TlsSession&) = delete;
  TlsSession& operator=(const TlsSession&) = delete;

  // As the client called `name`, who has `key`. False: the other end does not know it, or is not there within the time.
  bool Connect(const std::string& name, const std::string& key) {
    name_ = name;
    key_ = key;
    if (!Prepare()) return false;
    lib_->SSL_CTX_set_psk_client_callback(context_, [](void* ssl, const char*, char* said, unsigned said_max, unsigned char* to, unsigned key_max) {
      const TlsSession* self = Of(ssl);
      if (self->name_.size() >= said_max || self->key_.size() > key_max) return 0u;
      std::memcpy(said, self->name_.c_str(), self->name_.size() + 1);
      std::memcpy(to, self->key_.data(), self->key_.size());
      return static_cast<unsigned>(self->key_.size());
    });
    return Begin([this] { return lib_->SSL_connect(ssl_); });
  }
  // As the server: `name()` says who it is then.
  bool Accept(Keys* keys) {
    keys_ = keys;
    if (!Prepare()) return false;
    lib_->SSL_CTX_set_psk_server_callback(context_, [](void* ssl, const char* said, unsigned char* to, unsigned key_max) {
      TlsSession* self = Of(ssl);
      const std::string key = said == nullptr ? "" : self->keys_->KeyOf(said);
      if (key.size() > key_max) return 0u;
      std::memcpy(to, key.data(), key.size());
      self->name_ = key.empty() ? "" : said;
      return static_cast<unsigned>(key.size());
    });
    return Begin([this] { return lib_->SSL_accept(ssl_); }) && !name_.empty();
  }
  const std::string& name() const { return name_; }

  // As recv.
  ssize_t Read(void* to, size_t bytes) {
    for (bool wants = !HasMore();; wants = true) {
      if (const ssize_t came = wants ? Receive() : 1; came <= 0) return came;
      if (const ssize_t read = Open(to, bytes); read != kWantsMore) return read;
    }
  }
  // The same of what has been read from the socket already. Below 0 if that is not enough.
  ssize_t Open(void* to, size_t bytes) {
    return Try([&] { return lib_->SSL_read(ssl_, to, static_cast<int>(std::min(bytes, kInBytes))); });
  }
  // Whether something has been read from the socket, but not from here. The reader's.
  bool HasMore() {
    const std::lock_guard lock(mutex_);
    return begin_ < end_ || lib_->SSL_has_pending(ssl_) == 1;
  }
  // As `SendParts`.
  bool Write(const std::vector<iovec>& parts) {
    joined_.clear();
    for (const iovec& part : parts) {
      const auto* bytes = static_cast<const char*>(part.iov_base);
      // Small parts go together: each record has a seal of its own.
      if (joined_.size() + part.iov_len <= kRecordMax) {
        joined_.append(bytes, part.iov_len);
        continue;
      }
      if (!Seal(joined_.data(), joined_.size()) || !Seal(bytes, part.iov_len)) return false;
      joined_.clear();
    }
    return Seal(joined_.data(), joined_.size()) && Flush(0);
  }

 private:
  static constexpr size_t kInBytes = 128 << 10, kRecordMax = 16 << 10;
  static constexpr size_t kOutBytes = 64 << 10;  // So much leaves at a time: the other end opens it while the next is sealed.
  // AES-GCM is safe for 2^24.5 records under one key (RFC 8446, 5.5). A new key costs microseconds, so stay far below: 1 GiB at most.
  static constexpr size_t kRecordsPerKey = 1 << 16;
  static constexpr int kOwnKeyOnly = 0;  // of SSL_key_update: each end renews the key that it sends with
  static constexpr ssize_t kWantsMore = -2;
  static constexpr int kMinVersion = 123, kTls13 = 0x0304;  // of SSL_CTX_ctrl
  static constexpr int kWantRead = 2, kClosed = 6;          // of SSL_get_error
  static constexpr int kSourceAndSink = 0x0400, kFlush = 11, kReadAgain = 1 | 8;  // of a BIO: its type, a command, its flags

  static TlsSession* Of(void* ssl) { return static_cast<TlsSession*>(OpenSsl::Get()->SSL_get_ex_data(ssl, 0)); }

  bool Prepare() {
    if (lib_ == nullptr || (context_ = lib_->SSL_CTX_new(lib_->TLS_method())) == nullptr) return false;
    lib_->SSL_CTX_ctrl(context_, kMinVersion, kTls13, nullptr);
    lib_->SSL_CTX_set_num_tickets(context_, 0);
    return lib_->SSL_CTX_set_ciphersuites(context_, "TLS_AES_128_GCM_SHA256") == 1;
  }
  // How OpenSSL reads from `in_`, and writes into `out_`. Null: there is no memory for it.
  static const void* Buffers() {
    static const void* const method = [] {
      const OpenSsl* lib = OpenSsl::Get();
      void* made = lib->BIO_meth_new(kSourceAndSink, "marble");
      if (made == nullptr) return made;
      lib->BIO_meth_set_read(made, [](void* bio, char* to, int bytes) {
        auto* self = static_cast<TlsSession*>(OpenSsl::Get()->BIO_get_data(bio));
        const size_t taken = std::min(static_cast<size_t>(bytes), self->end_ - self->begin_);
        (taken == 0 ? self->lib_->BIO_set_flags : self->lib_->BIO_clear_flags)(bio, kReadAgain);
        std::memcpy(to, self->in_.get() + self->begin_, taken);
        self->begin_ += taken;
        return taken == 0 ? -1 : static_cast<int>(taken);
      });
      lib->BIO_meth_set_write(made, [](void* bio, const char* from, int bytes) {
        try {
          static_cast<TlsSession*>(OpenSsl::Get()->BIO_get_data(bio))->out_.append(from, static_cast<size_t>(bytes));
          return bytes;
        } catch (const std::bad_alloc&) {
          return -1;
        }
      });
      lib->BIO_meth_set_ctrl(made, [](void*, int command, long, void*) { return command == kFlush ? 1L : 0L; });
      return made;
    }();
    return method;
  }
  template <typename Shake>
  bool Begin(Shake shake) {
    ssl_ = lib_->SSL_new(context_);
    if (ssl_ == nullptr || lib_->SSL_set_ex_data(ssl_, 0, this) != 1 || Buffers() == nullptr) return false;
    void* bio = lib_->BIO_new(Buffers());
    if (bio == nullptr) return false;
    lib_->BIO_set_data(bio, this);
    lib_->BIO_set_init(bio, 1);
    lib_->SSL_set_bio(ssl_, bio, bio);
    while (true) {
      const ssize_t done = Try(shake);
      if (!Flush(0)) return false;
      // To OpenSSL a pre-shared key is an earlier session.
      if (done != kWantsMore) return done == 1 && lib_->SSL_session_reused(ssl_) == 1;
      if (Receive() <= 0) return false;
    }
  }
  // What `step` gives, as recv would; or `kWantsMore` from the other end.
  template <typename Step>
  ssize_t Try(Step step) {
    const std::lock_guard lock(mutex_);
    if (lib_->ERR_peek_error() != 0) lib_->ERR_clear_error();  // That goes through all places for errors, used or not.
    const int result = step();
    if (result > 0) return result;
    const int error = lib_->SSL_get_error(ssl_, result);
    errno = ECONNRESET;
    return error == kClosed ? 0 : error == kWantRead ? kWantsMore : -1;
  }
  // As recv, into `in_`, once that is empty.
  ssize_t Receive() {
    if (begin_ < end_) return static_cast<ssize_t>(end_ - begin_);
    const ssize_t came = reader_->Read(in_.get(), kInBytes);
    const std::lock_guard lock(mutex_);
    begin_ = 0;
    end_ = static_cast<size_t>(std::max<ssize_t>(came, 0));
    return came;
  }
  bool Seal(const char* from, size_t bytes) {
    for (size_t at = 0; at < bytes; at += kOutBytes) {
      const auto some = static_cast<int>(std::min(bytes - at, kOutBytes));
      const auto write = [&] { return CountRecords(some) ? lib_->SSL_write(ssl_, from + at, some) : -1; };
      if (Try(write) != some || !Flush(kOutBytes)) return false;
    }
    return true;
  }
  // Counts the records of the next write, which begins with a KeyUpdate if the key would seal too many. Called with `mutex_` held.
  bool CountRecords(int bytes) {
    const size_t records = (static_cast<size_t>(bytes) + kRecordMax - 1) / kRecordMax;
    sealed_ += records;
    if (sealed_ <= kRecordsPerKey) return true;
    sealed_ = records;
    return lib_->SSL_key_update(ssl_, kOwnKeyOnly) == 1;
  }
  // Sends what is sealed, if it is more than `least`.
  bool Flush(size_t least) {
    {
      const std::lock_guard lock(mutex_);
      if (out_.size() <= least) return true;
      leaving_.clear();
      leaving_.swap(out_);
    }
    std::vector<iovec> parts{{leaving_.data(), leaving_.size()}};
    return SendParts(reader_->socket(), &parts);
  }

  const OpenSsl* const lib_ = OpenSsl::Get();
  SocketReader* const reader_;
  std::string name_, key_;
  Keys* keys_ = nullptr;
  void* context_ = nullptr;
  std::string joined_, leaving_;  // the writer's
  std::mutex mutex_;              // guards all that follows
  void* ssl_ = nullptr;
  size_t sealed_ = 0;  // records under the current key
  const std::unique_ptr<char[]> in_;  // records that have come, from `begin_` to `end_`; what was never used takes no memory
  size_t begin_ = 0, end_ = 0;
  std::string out_;  // records that are to leave
};

}  // namespace marble

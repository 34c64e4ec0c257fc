// Gives every database a Bloom filter and an `Env` whose tables are opened and read by env.rs.
//
// LevelDB makes one system call for each block of a table, and catstore's blocks are small. So the `Env` also combines the
// reads and the writes of a compaction.

#include <cerrno>
#include <cstring>
#include <memory>
#include <string>

#include <leveldb/env.h>
#include <leveldb/filter_policy.h>
#include <leveldb/options.h>

// Documented in env.rs.
extern "C" {
int catstore_open_table(const char* path, void** table);
int catstore_read_table(const void* table, uint64_t offset, char* buffer, size_t* length);
void catstore_close_table(void* table);
}

namespace {

using leveldb::Slice;
using leveldb::Status;

// Gives a false-positive rate of about 1% (LevelDB, doc/index.md, "Filters").
constexpr int kFilterBitsPerRow = 10;

// How much a compaction reads at a time.
constexpr size_t kReadAheadBytes = 64 << 10;

// LevelDB runs the compactions of all databases on a single thread.
thread_local bool is_compaction_thread = false;

thread_local size_t bytes_read = 0;

Status ToStatus(const std::string& path, int error) {
  if (error == 0) return Status::OK();
  if (error == EBADMSG) return Status::Corruption(path, "the table footer has an invalid block handle");
  // `NotFound` would make the rows of the table read as missing.
  if (error == ENOENT) return Status::Corruption(path, "the table is missing");
  return Status::IOError(path, std::strerror(error));
}

class TableFile final : public leveldb::RandomAccessFile {
 public:
  TableFile(const std::string& path, void* table) : path_(path), table_(table) {}
  ~TableFile() override { catstore_close_table(table_); }

  Status Read(uint64_t offset, size_t length, Slice* result, char* scratch) const override {
    bytes_read += length;
    if (is_compaction_thread) {
      bool is_sequential = offset == next_offset_;
      next_offset_ = offset + length;
      if (is_sequential && length <= kReadAheadBytes) return ReadAhead(offset, length, result, scratch);
    }
    int error = catstore_read_table(table_, offset, scratch, &length);
    *result = Slice(scratch, error == 0 ? length : 0);
    return ToStatus(path_, error);
  }

 private:
  // Serves a read from the buffer, which is filled first unless it has all of the bytes.
  Status ReadAhead(uint64_t offset, size_t length, Slice* result, char* scratch) const {
    int error = 0;
    if (offset < buffer_offset_ || offset + length > buffer_offset_ + buffer_.size()) {
      size_t filled = kReadAheadBytes;
      buffer_.resize(filled);
      error = catstore_read_table(table_, offset, &buffer_[0], &filled);
      buffer_.resize(error == 0 ? filled : 0);
      buffer_offset_ = offset;
    }
    *result = Slice(scratch, buffer_.copy(scratch, length, offset - buffer_offset_));
    return ToStatus(path_, error);
  }

  const std::string path_;
  void* const table_;
  // Only the compaction thread uses these. A table that it has read is deleted soon, with its buffer.
  mutable uint64_t next_offset_ = 0;
  mutable uint64_t buffer_offset_ = 0;
  mutable std::string buffer_;
};

// Tells the failure to write a table from a bad sector in one that holds data. mod.rs looks for these words.
Status OfNewTable(const Status& status) {
  return status.ok() ? status : Status::IOError("cannot write a new table", status.ToString());
}

// A table that is being written. Nothing reads it before it is synced, so the flush after each block is skipped.
class NewTableFile final : public leveldb::WritableFile {
 public:
  explicit NewTableFile(leveldb::WritableFile* file) : file_(file) {}

  Status Append(const Slice& data) override { return OfNewTable(file_->Append(data)); }
  Status Flush() override { return Status::OK(); }
  Status Sync() override { return OfNewTable(file_->Sync()); }
  Status Close() override { return OfNewTable(file_->Close()); }

 private:
  const std::unique_ptr<leveldb::WritableFile> file_;
};

bool IsTable(const std::string& path) {
  const std::string suffix = ".ldb";
  return path.size() >= suffix.size() && path.compare(path.size() - suffix.size(), suffix.size(), suffix) == 0;
}

class TableEnv final : public leveldb::EnvWrapper {
 public:
  TableEnv() : EnvWrapper(Env::Default()) {}

  Status NewRandomAccessFile(const std::string& path, leveldb::RandomAccessFile** result) override {
    void* table = nullptr;
    int error = catstore_open_table(path.c_str(), &table);
    *result = error == 0 ? new TableFile(path, table) : nullptr;
    return ToStatus(path, error);
  }

  Status NewWritableFile(const std::string& path, leveldb::WritableFile** result) override {
    Status status = target()->NewWritableFile(path, result);
    if (!IsTable(path)) return status;
    if (status.ok()) *result = new NewTableFile(*result);
    return OfNewTable(status);
  }

  // LevelDB's own log would grow for as long as the database is open. Its errors also reach the callers.
  Status NewLogger(const std::string& path, leveldb::Logger** result) override {
    *result = nullptr;
    return Status::OK();
  }

  void Schedule(void (*work)(void*), void* argument) override {
    target()->Schedule([](void*) { is_compaction_thread = true; }, nullptr);
    target()->Schedule(work, argument);
  }
};

}  // namespace

// A patch in patches/leveldb makes `leveldb_options_create` call this.
void SetCatstoreDefaults(leveldb::Options* options) {
  // Shared by all databases, and never destroyed.
  static auto* const env = new TableEnv();
  static auto* const filter = leveldb::NewBloomFilterPolicy(kFilterBitsPerRow);
  options->env = env;
  options->filter_policy = filter;
}

// Returns how much this thread has read from tables. A patch in patches/leveldb charges that to a table that it opens.
size_t CatstoreBytesRead() { return bytes_read; }

// Gives every database a Bloom filter and an `Env` whose tables are opened and read by env.rs.

#include <cerrno>
#include <cstring>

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

Status ToStatus(const std::string& path, int error) {
  if (error == 0) return Status::OK();
  if (error == EBADMSG) return Status::Corruption(path, "the table footer has an invalid block handle");
  if (error == ENOENT) return Status::NotFound(path, std::strerror(error));
  return Status::IOError(path, std::strerror(error));
}

class TableFile final : public leveldb::RandomAccessFile {
 public:
  TableFile(const std::string& path, void* table) : path_(path), table_(table) {}
  ~TableFile() override { catstore_close_table(table_); }

  Status Read(uint64_t offset, size_t length, Slice* result, char* scratch) const override {
    int error = catstore_read_table(table_, offset, scratch, &length);
    *result = Slice(scratch, error == 0 ? length : 0);
    return ToStatus(path_, error);
  }

 private:
  const std::string path_;
  void* const table_;
};

class TableEnv final : public leveldb::EnvWrapper {
 public:
  TableEnv() : EnvWrapper(Env::Default()) {}

  Status NewRandomAccessFile(const std::string& path, leveldb::RandomAccessFile** result) override {
    void* table = nullptr;
    int error = catstore_open_table(path.c_str(), &table);
    *result = error == 0 ? new TableFile(path, table) : nullptr;
    return ToStatus(path, error);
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

// Makes Luau turn numbers into the same text as Lua 5.1 does, because scripts build values and key names from it.
//
// Every conversion in Luau goes through `luai_num2str`. These are all the functions of its `lnumprint.cpp`, so the linker
// leaves that file out. It reports a duplicate symbol if a later Luau needs anything else from it.

#include <charconv>
#include <cmath>
#include <cstdint>
#include <cstdio>

// Luau's buffers have 48 bytes.
constexpr int MAX_LENGTH = 32;

char* luai_int2str(char* buffer, int64_t integer) {
    return std::to_chars(buffer, buffer + MAX_LENGTH, integer).ptr;
}

char* luai_num2str(char* buffer, double number) {
    // Most numbers are whole, and those print faster. Zero may have a sign.
    if (number != 0 && std::fabs(number) < 1e14 && number == static_cast<int64_t>(number)) {
        return luai_int2str(buffer, static_cast<int64_t>(number));
    }
    return buffer + std::snprintf(buffer, MAX_LENGTH, "%.14g", number);
}

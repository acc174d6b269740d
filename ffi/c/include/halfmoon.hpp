// The C++17 interface of Halfmoon: exactly-once stateful functions.
//
// Each operation here is the one of halfmoon.h with the same name, and that header has its rules. For all
// other operations, pass `handle()` to their hm_ function.
//
// Errors are returned, and never thrown. If an exception leaves your function, the body of a transaction or a
// side effect, it is caught here and counts as HM_RETRY: nothing of that is recorded, and the function is
// attempted again. The error names the place of the throw, and the call's lines have its backtrace.
//
// Bytes and views that come from a temporary, as in `txn.read(…)->view<T>()`, are valid until your function
// returns. That may take a copy (see hm_keep), so give a large value a name.
#ifndef HALFMOON_HPP
#define HALFMOON_HPP

#include <algorithm>
#include <array>
#include <cstdio>
#include <cstdlib>
#include <exception>
#include <iostream>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <type_traits>
#include <utility>
#include <vector>

#include "halfmoon.h"

// Returns from your function with the status of an operation or a result, unless that is HM_OK.
#define HALFMOON_TRY(...) \
    do { \
        if (const ::halfmoon::Status halfmoon_status = (__VA_ARGS__); !halfmoon_status) { \
            return halfmoon_status; \
        } \
    } while (false)

namespace halfmoon {

class Value;
template <class T> class Draft;

namespace detail {

// What `->` gives for a temporary result with a T. Without a specialization, the compiler warns.
template <class T> struct Temporary {};
template <class T, class = void> inline constexpr bool outlives = false;
template <class T> inline constexpr bool outlives<T, std::void_t<decltype(&Temporary<T>::of)>> = true;

} // namespace detail

// How an operation has ended: one of the HM_ statuses. If it is false and you cannot go on, return it.
class [[nodiscard]] Status {
public:
    constexpr Status(int32_t code = HM_OK) : code_(code) {}
    // `return true` would mean HM_ABSENT.
    Status(bool) = delete;

    constexpr int32_t code() const { return code_; }
    constexpr explicit operator bool() const { return code_ == HM_OK; }
    constexpr bool is_absent() const { return code_ == HM_ABSENT; }

private:
    int32_t code_;
};

// A status, with a value if it is HM_OK. To use the value otherwise is a crash.
template <class T> class [[nodiscard]] Result : public Status {
public:
    Result(int32_t code, T value) : Status(code), value_(std::move(value)) {}

    T &operator*() & { return expect_value(), value_; }
    const T &operator*() const & { return expect_value(), value_; }
    T operator*() && { return keep_parts(), std::move(value_); }
    const T &operator*() const && { return keep(), value_; }

    T *operator->() & { return &**this; }
    const T *operator->() const & { return &**this; }
    template <class U = T, std::enable_if_t<detail::outlives<U>, int> = 0> auto operator->() && {
        return detail::Temporary<U>::of(**this);
    }
    template <class U = T, std::enable_if_t<detail::outlives<U>, int> = 0> auto operator->() const && {
        return detail::Temporary<U>::of(const_cast<U &>(**this));
    }
    template <class U = T, std::enable_if_t<!detail::outlives<U>, int> = 0>
    [[deprecated("this result ends at the semicolon; give it a name")]] U *operator->() && {
        return &**this;
    }

private:
    void keep() const {
        expect_value();
        if constexpr (detail::outlives<T>) {
            (void)detail::Temporary<T>::of(const_cast<T &>(value_));
        }
    }

    // A value knows by itself when it is a temporary. The values in a vector do not.
    void keep_parts() const { std::is_same_v<T, Value> ? expect_value() : keep(); }

    void expect_value() const {
        if (code() != HM_OK) {
            std::cerr << "halfmoon: a result with the status " << code() << " has no value\n";
            std::abort();
        }
    }

    T value_;
};

// Plain structs that lie somewhere else, like std::span.
template <class T> class Span {
public:
    constexpr Span() = default;
    constexpr Span(T *data, size_t size) : data_(data), size_(size) {}
    template <class U = T>
    [[deprecated("this draft ends at the semicolon; give it a name")]]
    Span(Draft<std::common_type_t<U>> &&draft) : Span(draft.data(), draft.size()) {}

    constexpr T *data() const { return data_; }
    constexpr size_t size() const { return size_; }
    constexpr T *begin() const { return data_; }
    constexpr T *end() const { return data_ + size_; }
    constexpr T &operator[](size_t index) const { return data_[index]; }

private:
    T *data_ = nullptr;
    size_t size_ = 0;
};

namespace detail {

template <class T> struct OptionalSpan : Span<T> {
    using Span<T>::Span;
    constexpr OptionalSpan(Span<T> span = {}) : Span<T>(span) {}
};

} // namespace detail
} // namespace halfmoon

// A temporary optional gives out a copy of its span. With a reference, `for (… : *value.views<T>())` would
// loop over a span that has ended.
template <class T> // NOLINTNEXTLINE(cert-dcl58-cpp)
class std::optional<halfmoon::Span<T>> : public std::optional<halfmoon::detail::OptionalSpan<T>> {
    using Base = std::optional<halfmoon::detail::OptionalSpan<T>>;

public:
    using value_type = halfmoon::Span<T>;
    using Base::Base;

    constexpr value_type &operator*() & { return Base::operator*(); }
    constexpr const value_type &operator*() const & { return Base::operator*(); }
    constexpr value_type operator*() const && { return Base::operator*(); }
    constexpr value_type &value() & { return Base::value(); }
    constexpr const value_type &value() const & { return Base::value(); }
    constexpr value_type value() const && { return Base::value(); }
};

namespace halfmoon {
namespace detail {

template <class T> constexpr void expect_plain() {
    static_assert(std::is_trivially_copyable_v<T> && !std::is_pointer_v<T>, "only plain structs are stored");
    static_assert(alignof(T) <= 64, "values begin at a multiple of 64 bytes");
}

// Whether the language itself says that a T has no padding. It does not for structs with floats.
template <class T, class Item = std::remove_cv_t<std::remove_all_extents_t<T>>>
inline constexpr bool is_dense =
    std::has_unique_object_representations_v<Item> || std::is_same_v<Item, float> || std::is_same_v<Item, double>;

#if defined(__clang__)

// In a constant expression, clang treats the padding of a struct as unknown bytes.
template <class T, class Byte> struct Raw {
    Byte bytes[sizeof(T) / sizeof(Byte)]; // NOLINT(bugprone-sizeof-expression): `Word` divides the size
};
template <class T, class Byte> constexpr Raw<T, Byte> raw_zeros() {
    struct Whole {
        T plain;
    };
    return __builtin_bit_cast(Raw<T, Byte>, __builtin_bit_cast(Whole, Raw<T, Byte>{}));
}
template <class T> constexpr Raw<T, unsigned char> mask_of_fields() {
    const auto raw = raw_zeros<T, unsigned char>();
    Raw<T, unsigned char> mask{};
    for (size_t at = 0; at < sizeof(T); at++) {
        mask.bytes[at] = __builtin_constant_p(raw.bytes[at]) ? 0xff : 0;
    }
    return mask;
}

// Only an unsigned char may be unknown. Words keep the work of the compiler low.
template <class T> using Word = std::conditional_t<sizeof(T) % 4 == 0, uint32_t, signed char>;
template <class T, class = void> inline constexpr bool has_only_fields = false;
template <class T>
inline constexpr bool has_only_fields<T, std::enable_if_t<raw_zeros<T, Word<T>>().bytes[0] == 0>> = true;
template <class T, class = void> inline constexpr bool has_mask = false;
template <class T> inline constexpr bool has_mask<T, std::enable_if_t<mask_of_fields<T>().bytes[0] >= 0>> = true;

template <class T> void clear_padding([[maybe_unused]] T *plain) {
    if constexpr (!has_only_fields<T>) {
        static_assert(has_mask<T>, "clang cannot find the padding of this struct. Make its constructors "
                                   "constexpr, avoid unions and bit-fields, or fill its gaps with fields");
        static constexpr auto mask = mask_of_fields<T>();
        for (size_t at = 0; at < sizeof(T); at++) {
            reinterpret_cast<unsigned char *>(plain)[at] &= mask.bytes[at];
        }
    }
}

#elif __GNUC__ >= 11

template <class T> void clear_padding(T *plain) { __builtin_clear_padding(plain); }

#else

template <class T> void clear_padding(T *) {
    static_assert(is_dense<T>, "this struct may have padding, and only gcc 11 or clang can clear that");
}

#endif

template <class T> bool has_padding() {
    static const bool has = [] {
        struct alignas(T) Ones {
            uint8_t bytes[sizeof(T)];
        };
        const auto ones = std::make_unique<Ones>();
        std::fill_n(ones->bytes, sizeof(T), 0xff);
        clear_padding(reinterpret_cast<T *>(ones->bytes));
        return !std::all_of(ones->bytes, ones->bytes + sizeof(T), [](uint8_t byte) { return byte == 0xff; });
    }();
    return has;
}

template <class T, class Byte> std::optional<Span<T>> cast(Byte *data, size_t size) {
    expect_plain<T>();
    if (size % sizeof(T) != 0 || reinterpret_cast<uintptr_t>(data) % alignof(T) != 0) {
        return std::nullopt;
    }
    return Span<T>(reinterpret_cast<T *>(data), size / sizeof(T));
}

template <auto Free> struct Deleter {
    template <class T> void operator()(T *handle) const { Free(handle); }
};

// Returns the status of `run`, or that of `caught`, which gets the text of an exception.
template <class Run, class Caught> int32_t guard(Run run, [[maybe_unused]] Caught caught) noexcept {
#if defined(__cpp_exceptions)
    try {
        return hm_watch_throws([](void *user) { return Status((*static_cast<Run *>(user))()).code(); }, &run);
    } catch (const std::exception &error) {
        char text[512];
        (void)std::snprintf(text, sizeof text, "an exception: %s", error.what());
        return caught(hm_report_throw(text));
    } catch (...) {
        return caught(hm_report_throw("an exception that is no std::exception"));
    }
#else
    return Status(run()).code();
#endif
}

} // namespace detail

// Bytes that lie somewhere else: a key, an input, or the content of a value.
class Bytes : public Span<const uint8_t> {
public:
    using Span::Span;
    Bytes(std::string_view text) : Span(reinterpret_cast<const uint8_t *>(text.data()), text.size()) {}
    Bytes(const std::string &text) : Bytes(std::string_view(text)) {}
    Bytes(const std::string &&text) : Bytes(Bytes(text).kept()) {}
    Bytes(const char *text) : Bytes(std::string_view(text)) {}

    // The bytes of a plain struct. If it has padding, they are a copy (see hm_keep) in which that is zero.
    template <class T> static Bytes of(const T &plain) { return of(plain, false); }
    template <class T> static Bytes of(const T &&plain) { return of(plain, true); }

    std::string_view text() const { return {reinterpret_cast<const char *>(data()), size()}; }

    // The bytes as a T, without a copy. Null if their number or their address does not fit.
    template <class T> const T *view() const {
        const auto all = views<T>();
        return all && all->size() == 1 ? all->data() : nullptr;
    }

    // The same for a sequence of T.
    template <class T> std::optional<Span<const T>> views() const {
        return detail::cast<const T>(data(), size());
    }

private:
    Bytes kept() const { return {hm_keep(data(), size()), size()}; }

    template <class T> static Bytes of(const T &plain, bool is_temporary) {
        detail::expect_plain<T>();
        const Bytes bytes(reinterpret_cast<const uint8_t *>(&plain), sizeof plain);
        if constexpr (!detail::is_dense<T>) {
            if (detail::has_padding<T>()) {
                const Bytes copy = bytes.kept();
                detail::clear_padding(reinterpret_cast<T *>(const_cast<uint8_t *>(copy.data())));
                return copy;
            }
        }
        return is_temporary ? bytes.kept() : bytes;
    }
};

// A value from the engine. Its bytes and views are valid for as long as it lives.
class Value {
public:
    // Takes over a handle, which may be null.
    explicit Value(hm_value *handle = nullptr) : handle_(handle) {}
    const hm_value *handle() const & { return handle_.get(); }
    [[deprecated("this value ends at the semicolon; give it a name")]] const hm_value *handle() const && {
        return handle();
    }

    // Whether the object exists. Only read_many gives values for those that do not.
    explicit operator bool() const { return handle_ != nullptr; }
    operator Bytes() const & { return {hm_value_data(handle()), hm_value_len(handle())}; }
    operator Bytes() const && { return hm_value_keep(handle()), Bytes(*this); }

    size_t size() const { return hm_value_len(handle()); }
    std::string_view text() const & { return Bytes(*this).text(); }
    template <class T> const T *view() const & { return Bytes(*this).view<T>(); }
    template <class T> std::optional<Span<const T>> views() const & { return Bytes(*this).views<T>(); }

    // These would outlive their value.
    void text() const && = delete;
    template <class T> void view() const && = delete;
    template <class T> void views() const && = delete;

private:
    std::unique_ptr<hm_value, detail::Deleter<hm_value_free>> handle_;
};

// Memory for plain structs, from which they go to storage without a copy. They are zero at first.
template <class T> class Draft : public Span<T> {
public:
    Draft(hm_draft *handle, size_t count)
        : Span<T>(reinterpret_cast<T *>(hm_draft_data(handle)), count), handle_(handle) {
        detail::expect_plain<T>();
    }

    T *data() const & { return Span<T>::data(); }
    T *begin() const & { return Span<T>::begin(); }
    T *end() const & { return Span<T>::end(); }
    T &operator[](size_t index) const & { return data()[index]; }

    // These outlive their draft.
    [[deprecated("give the draft a name")]] T *data() const && { return data(); }
    [[deprecated("give the draft a name")]] T *begin() const && { return begin(); }
    [[deprecated("give the draft a name")]] T *end() const && { return end(); }
    [[deprecated("give the draft a name")]] T &operator[](size_t index) const && { return data()[index]; }

    // The assignment of a struct may have copied its padding, so this clears that.
    hm_draft *release() {
        if constexpr (!detail::is_dense<T>) {
            if (handle_ && detail::has_padding<T>()) {
                std::for_each(begin(), end(), [](T &plain) { detail::clear_padding(&plain); });
            }
        }
        return handle_.release();
    }

private:
    std::unique_ptr<hm_draft, detail::Deleter<hm_draft_free>> handle_;
};

namespace detail {

template <> struct Temporary<Value> {
    static Temporary of(const Value &value) { return hm_value_keep(value.handle()), Temporary(value); }
    const Temporary *operator->() const { return this; }

    size_t size() const { return value_.size(); }
    std::string_view text() const { return value_.text(); }
    template <class T> const T *view() const { return value_.view<T>(); }
    template <class T> std::optional<Span<const T>> views() const { return value_.views<T>(); }
    [[deprecated("this result ends at the semicolon; give it a name")]] const hm_value *handle() const {
        return value_.handle();
    }

private:
    explicit Temporary(const Value &value) : value_(value) {}
    const Value &value_;
};

template <> struct Temporary<std::vector<Value>> {
    static std::vector<Value> *of(std::vector<Value> &values) {
        for (const Value &value : values) {
            hm_value_keep(value.handle());
        }
        return &values;
    }
};

// What a wait has found.
struct Change {
    // The first of its conditions that holds.
    size_t index;
    // The new value of that object. It is false if the object was deleted.
    Value value;
};

template <> struct Temporary<Change> {
    static Change *of(Change &change) { return hm_value_keep(change.value.handle()), &change; }
};

// Calls an hm_ function whose last argument gets a value, a draft, a number, or several values.
template <class F, class... Args> Result<Value> value_of(F function, Args... arguments) {
    hm_value *value = nullptr;
    const int32_t status = function(arguments..., &value);
    return {status, Value(value)};
}

template <class T, class F, class Handle> Result<Draft<T>> draft_of(F function, Handle handle, size_t count) {
    hm_draft *draft = nullptr;
    const size_t len = count > SIZE_MAX / sizeof(T) ? SIZE_MAX : count * sizeof(T);
    const int32_t status = function(handle, len, &draft);
    return {status, Draft<T>(draft, count)};
}

template <class F, class Handle> Result<uint64_t> number_of(F function, Handle handle) {
    uint64_t number = 0;
    const int32_t status = function(handle, &number);
    return {status, number};
}

template <class F, class Handle>
Result<std::vector<Value>> values_of(F function, Handle handle, const char *table,
                                     const std::vector<Bytes> &keys) {
    std::vector<const uint8_t *> starts;
    std::vector<size_t> lens;
    for (const Bytes key : keys) {
        starts.push_back(key.data());
        lens.push_back(key.size());
    }
    std::vector<hm_value *> values(keys.size());
    const int32_t status = function(handle, table, starts.data(), lens.data(), keys.size(), values.data());
    return {status, std::vector<Value>(values.begin(), values.end())};
}

} // namespace detail

// The operations of a transaction's body: hm_txn_read and so on.
class Txn {
public:
    explicit Txn(hm_txn *handle) : txn_(handle) {}
    hm_txn *handle() const { return txn_; }
    const char *error_text() const { return hm_txn_error_text(txn_); }

    Result<Value> read(const char *table, Bytes key) {
        return detail::value_of(hm_txn_read, txn_, table, key.data(), key.size());
    }
    Result<std::vector<Value>> read_many(const char *table, const std::vector<Bytes> &keys) {
        return detail::values_of(hm_txn_read_many, txn_, table, keys);
    }
    Status write(const char *table, Bytes key, Bytes value) {
        return hm_txn_write(txn_, table, key.data(), key.size(), value.data(), value.size());
    }
    Status write_at(const char *table, Bytes key, size_t offset, Bytes range) {
        return hm_txn_write_at(txn_, table, key.data(), key.size(), offset, range.data(), range.size());
    }
    template <class T> Result<Draft<T>> draft(size_t count) {
        return detail::draft_of<T>(hm_txn_draft_new, txn_, count);
    }
    template <class T> Status write_draft(const char *table, Bytes key, Draft<T> draft) {
        return hm_txn_write_draft(txn_, table, key.data(), key.size(), draft.release());
    }
    // hm_txn_delete
    Status erase(const char *table, Bytes key) { return hm_txn_delete(txn_, table, key.data(), key.size()); }
    Result<Value> call(const char *function, Bytes input) {
        return detail::value_of(hm_txn_call, txn_, function, input.data(), input.size());
    }
    Result<uint64_t> now_ns() { return detail::number_of(hm_txn_now_ns, txn_); }
    Status fail(Bytes error) { return hm_txn_fail(txn_, error.data(), error.size()); }
    Status fail_expected(Bytes error) { return hm_txn_fail_expected(txn_, error.data(), error.size()); }

private:
    hm_txn *txn_;
};

// The operations of a function.
class Ctx {
public:
    // A condition of `wait`: an object of a watched table has another value than the function has seen.
    class Until {
    public:
        // The object does not exist yet, as for a promise.
        Until(const char *table, Bytes key) : until_{table, key.data(), key.size(), nullptr, nullptr} {}
        Until(const char *table, Bytes key, const Value &seen) : Until(table, key) {
            until_.seen = seen.handle();
        }
        // `seen` comes from a read that has returned HM_OK or HM_ABSENT.
        Until(const char *table, Bytes key, const Result<Value> &seen) : Until(table, key) {
            until_.seen = seen.is_absent() ? nullptr : seen->handle();
        }
        Until(const char *, Bytes, const Value &&) = delete;
        Until(const char *, Bytes, const Result<Value> &&) = delete;

    private:
        friend class Ctx;
        hm_until until_;
    };
    // It has the `index` of the first condition that holds, and the new `value` of its object.
    using Change = detail::Change;
    enum class Level : int32_t { error = 1, warning, info, debug };

    explicit Ctx(hm_ctx *handle) : ctx_(handle) {}
    hm_ctx *handle() const { return ctx_; }
    const char *error_text() const { return hm_error_text(ctx_); }

    // hm_return
    Status reply(Bytes result) { return hm_return(ctx_, result.data(), result.size()); }
    Status fail(Bytes error) { return hm_fail(ctx_, error.data(), error.size()); }
    Status fail_expected(Bytes error) { return hm_fail_expected(ctx_, error.data(), error.size()); }
    Status retry(const char *why, uint64_t after_ms = 0) { return hm_retry(ctx_, why, after_ms); }

    Result<Value> read(const char *table, Bytes key) {
        return detail::value_of(hm_read, ctx_, table, key.data(), key.size());
    }
    Result<Value> read_latest(const char *table, Bytes key) {
        return detail::value_of(hm_read_latest, ctx_, table, key.data(), key.size());
    }
    Result<std::vector<Value>> read_many(const char *table, const std::vector<Bytes> &keys) {
        return detail::values_of(hm_read_many, ctx_, table, keys);
    }
    Status write(const char *table, Bytes key, Bytes value) {
        return hm_write(ctx_, table, key.data(), key.size(), value.data(), value.size());
    }
    template <class T> Result<Draft<T>> draft(size_t count) {
        return detail::draft_of<T>(hm_draft_new, ctx_, count);
    }
    template <class T> Status write_draft(const char *table, Bytes key, Draft<T> draft) {
        return hm_write_draft(ctx_, table, key.data(), key.size(), draft.release());
    }
    // hm_delete
    Status erase(const char *table, Bytes key) { return hm_delete(ctx_, table, key.data(), key.size()); }
    Result<Value> call(const char *function, Bytes input) {
        return detail::value_of(hm_call, ctx_, function, input.data(), input.size());
    }
    Status spawn(const char *function, Bytes input) {
        return hm_spawn(ctx_, function, input.data(), input.size(), nullptr);
    }
    Status spawn_at(uint64_t at_ns, const char *function, Bytes input) {
        return hm_spawn_at(ctx_, at_ns, function, input.data(), input.size(), nullptr);
    }
    Status undo(const char *function, Bytes input) {
        return hm_undo(ctx_, function, input.data(), input.size());
    }

    Status sleep(uint64_t ms) { return hm_sleep(ctx_, ms); }
    // A deadline for `wait` or a time for `spawn_at`, in ns since 1970.
    Result<uint64_t> after(uint64_t ms) {
        return detail::number_of([ms](hm_ctx *ctx, uint64_t *out) { return hm_after(ctx, ms, out); }, ctx_);
    }
    // The result is absent at the deadline. Zero: there is none.
    Result<Change> wait(const std::vector<Until> &conditions, uint64_t deadline_ns = 0) {
        std::vector<hm_until> all(conditions.size());
        for (size_t at = 0; at < all.size(); at++) {
            all[at] = conditions[at].until_;
        }
        size_t index = 0;
        hm_value *value = nullptr;
        const int32_t status = hm_wait(ctx_, all.data(), all.size(), deadline_ns, &index, &value);
        return {status, Change{index, Value(value)}};
    }
    // The status is absent if the promise keeps another value.
    Status resolve(const char *table, Bytes key, Bytes value) {
        return hm_resolve(ctx_, table, key.data(), key.size(), value.data(), value.size());
    }
    // Return its status.
    Status next_round(Bytes input) { return hm_next_round(ctx_, input.data(), input.size()); }

    Result<uint64_t> now_ns() { return detail::number_of(hm_now_ns, ctx_); }
    Result<uint64_t> random() { return detail::number_of(hm_random, ctx_); }
    // As text, such as "f47ac10b-58cc-4372-a567-0e02b2c3d479".
    Result<std::string> uuid() {
        std::array<uint8_t, 16> bytes{};
        const int32_t status = hm_uuid(ctx_, bytes.data());
        std::string text(36, '-');
        for (size_t digit = 0, at = 0; digit < 32; digit++, at++) {
            at += at == 8 || at == 13 || at == 18 || at == 23 ? 1 : 0;
            text[at] = "0123456789abcdef"[digit % 2 == 0 ? bytes[digit / 2] / 16 : bytes[digit / 2] % 16];
        }
        return {status, std::move(text)};
    }
    Result<Value> secret(const char *name) { return detail::value_of(hm_secret, ctx_, name); }
    Status log(Level level, const std::string &line) {
        return hm_log(ctx_, static_cast<int32_t>(level), line.c_str());
    }

    // `body` takes a Txn&, and returns a Status.
    template <class Body> Status transaction(Body body) {
        auto run = [&](hm_txn *handle) {
            Txn txn(handle);
            return detail::guard([&] { return body(txn); },
                                 [&](const char *why) { return hm_retry(ctx_, why, 0); });
        };
        const auto call = [](hm_txn *txn, void *user) { return (*static_cast<decltype(run) *>(user))(txn); };
        return hm_transaction(ctx_, call, &run);
    }

    // hm_try_side_effect. `effect` takes nothing, and returns its result as a std::string.
    template <class Effect> Result<Value> side_effect(Effect effect) {
        const hm_try_effect call = [](hm_output *output, void *user) {
            const auto set = [&](const auto &result) {
                const Bytes bytes = result;
                return hm_output_set(output, bytes.data(), bytes.size());
            };
            return detail::guard([&] { return set((*static_cast<Effect *>(user))()); },
                                 [&](const char *why) { return set(why), HM_RETRY; });
        };
        return detail::value_of(hm_try_side_effect, ctx_, call, &effect);
    }

private:
    hm_ctx *ctx_;
};

// A declaration on a temporary App gives a new App, so that no reference outlives the old one.
#define HALFMOON_ON_TEMPORARY(name) \
    template <class... Args> App name(Args &&...arguments) && { return std::move(name(arguments...)); }

// The functions and tables of a program: hm_app_table and so on. If a declaration has failed, the program
// does not serve.
class App {
public:
    hm_app *handle() const { return app_.get(); }

    App &table(const char *name) & {
        return note(hm_app_table(handle(), name, HM_PROTOCOL_AUTO, false, false));
    }
    App &transactional_table(const char *name) & {
        return note(hm_app_table(handle(), name, HM_PROTOCOL_AUTO, false, true));
    }
    App &watched_table(const char *name) & { return note(hm_app_watched_table(handle(), name)); }
    // This applies to the table that is added next.
    App &feed(uint64_t time_ms) & { return note(hm_app_feed(handle(), time_ms)); }

    // These apply to all functions that are added later.
    App &thread_safe(bool is_so) & { return note(hm_app_thread_safe(handle(), is_so)); }
    App &waits(bool is_so) & { return note(hm_app_waits(handle(), is_so)); }
    App &private_functions(bool is_so) & { return note(hm_app_private(handle(), is_so)); }
    App &retry_for(uint64_t time_ms) & { return note(hm_app_retry_for(handle(), time_ms)); }
    App &keep_keys(uint64_t time_ms) & { return note(hm_app_keep_keys(handle(), time_ms)); }

    // These apply to the function that is added next.
    App &schedule(const char *cron, const char *zone) & {
        return note(hm_app_schedule(handle(), cron, zone));
    }
    App &latest_only() & { return note(hm_app_latest_only(handle())); }
    App &queue(const char *name, const char *by, uint32_t at_once, uint32_t rate_calls = 0,
               uint64_t rate_period_ms = 0) & {
        return note(hm_app_queue(handle(), name, by, at_once, rate_calls, rate_period_ms));
    }

    // Takes the status of any other declaration, as in `app.note(hm_app_batched(app.handle(), true))`.
    App &note(int32_t status) & {
        if (status != HM_OK) {
            app_.reset();
        }
        return *this;
    }

    // `run` takes a Ctx& and the input as Bytes, and returns a Status.
    template <class Run> App &function(const char *name, Run run, const hm_options &options = {}) & {
        const hm_function call = [](hm_ctx *handle, const uint8_t *input, size_t len, void *user) {
            Ctx ctx(handle);
            return detail::guard([&] { return (*static_cast<Run *>(user))(ctx, Bytes(input, len)); },
                                 [&](const char *why) { return hm_retry(handle, why, 0); });
        };
        functions_.push_back(std::make_shared<Run>(std::move(run)));
        return note(hm_app_function(handle(), name, call, functions_.back().get(), &options));
    }

    template <class Run> App function(const char *name, Run run, const hm_options &options = {}) && {
        return std::move(function(name, std::move(run), options));
    }
    HALFMOON_ON_TEMPORARY(table)
    HALFMOON_ON_TEMPORARY(transactional_table)
    HALFMOON_ON_TEMPORARY(watched_table)
    HALFMOON_ON_TEMPORARY(feed)
    HALFMOON_ON_TEMPORARY(thread_safe)
    HALFMOON_ON_TEMPORARY(waits)
    HALFMOON_ON_TEMPORARY(private_functions)
    HALFMOON_ON_TEMPORARY(retry_for)
    HALFMOON_ON_TEMPORARY(keep_keys)
    HALFMOON_ON_TEMPORARY(schedule)
    HALFMOON_ON_TEMPORARY(latest_only)
    HALFMOON_ON_TEMPORARY(queue)

    // Returns the exit status for `main`. From now on, std::cout has no buffer either.
    int serve() {
        std::cout << std::unitbuf << std::flush;
        return app_ ? hm_serve(app_.release()) : EXIT_FAILURE;
    }

private:
    friend class Test;

    std::vector<std::shared_ptr<void>> functions_;
    std::unique_ptr<hm_app, detail::Deleter<hm_app_free>> app_{hm_app_new()};
};

#undef HALFMOON_ON_TEMPORARY

// An engine in memory: hm_test_call and so on.
class Test {
public:
    explicit Test(App app) : app_(std::move(app)), test_(hm_test_new(app_.app_.release())) {}
    hm_test *handle() const { return test_.get(); }
    const char *error_text() const { return hm_test_error_text(handle()); }

    Result<Value> call(const char *function, Bytes input) {
        return detail::value_of(hm_test_call, handle(), function, input.data(), input.size());
    }
    Result<Value> call_with_crashes(const char *function, Bytes input) {
        return detail::value_of(hm_test_call_with_crashes, handle(), function, input.data(), input.size());
    }
    // The number is for `result` and `cancel`.
    Result<uint64_t> start(const char *function, Bytes input) {
        uint64_t call = 0;
        const int32_t status = hm_test_start(handle(), function, input.data(), input.size(), &call);
        return {status, call};
    }
    // It is absent while the call has not ended.
    Result<Value> result(uint64_t call) { return detail::value_of(hm_test_result, handle(), call); }
    Status advance(uint64_t ms) { return hm_test_advance(handle(), ms); }
    Status resolve(const char *table, Bytes key, Bytes value) {
        return hm_test_resolve(handle(), table, key.data(), key.size(), value.data(), value.size());
    }
    Status cancel(uint64_t call) { return hm_test_cancel(handle(), call); }

    Result<Value> read(const char *table, Bytes key) {
        return detail::value_of(hm_test_read, handle(), table, key.data(), key.size());
    }
    Status write(const char *table, Bytes key, Bytes value) {
        return hm_test_write(handle(), table, key.data(), key.size(), value.data(), value.size());
    }
    Status set_secret(const char *name, Bytes value) {
        return hm_test_set_secret(handle(), name, value.data(), value.size());
    }

private:
    App app_;
    std::unique_ptr<hm_test, detail::Deleter<hm_test_free>> test_;
};

} // namespace halfmoon

#endif

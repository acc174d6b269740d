// The client of Halfmoon for C++17.
//
// Each operation here is the one of halfmoon_client.h with the same name, and that header has its rules.
// Errors are returned, and never thrown.
#ifndef HALFMOON_CLIENT_HPP
#define HALFMOON_CLIENT_HPP

#include <array>
#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <string_view>

#include "halfmoon_client.h"

namespace halfmoon {

// How a call has ended. It is true if the function has returned a result. Its views are valid while it lives.
class [[nodiscard]] Answer {
public:
    explicit Answer(hm_client_answer *answer) : answer_(answer, hm_client_answer_free) {}

    explicit operator bool() const { return status() == HM_CLIENT_OK; }
    int32_t status() const { return answer_->status; }
    uint64_t tag() const { return answer_->tag; }
    std::string_view data() const & { return {reinterpret_cast<const char *>(answer_->data), answer_->len}; }
    std::string_view code() const & { return answer_->code; }
    std::string_view message() const & { return answer_->message; }
    std::string_view id() const & { return answer_->id; }

    // A temporary answer ends at the semicolon, so it gives out copies.
    std::string data() const && { return std::string(data()); }
    std::string code() const && { return std::string(code()); }
    std::string message() const && { return std::string(message()); }
    std::string id() const && { return std::string(id()); }

private:
    std::unique_ptr<hm_client_answer, void (*)(hm_client_answer *)> answer_;
};

// An event of a feed. It is false if it is an error. Its fields are those of hm_client_event, and it is the range
// of its changes. All of that is valid while it lives.
class [[nodiscard]] Event {
public:
    explicit Event(hm_client_event *event) : event_(event, hm_client_event_free) {}

    explicit operator bool() const { return event_->status == HM_CLIENT_OK; }
    const hm_client_event *operator->() const { return event_.get(); }
    const hm_client_change *begin() const { return event_->changes; }
    const hm_client_change *end() const { return event_->changes + event_->count; }

private:
    std::unique_ptr<hm_client_event, void (*)(hm_client_event *)> event_;
};

inline std::string_view key_of(const hm_client_change &change) {
    return {reinterpret_cast<const char *>(change.key), change.key_len};
}

inline std::string_view value_of(const hm_client_change &change) {
    return {reinterpret_cast<const char *>(change.value), change.value_len};
}

// A reader of a feed. It is false if its request was invalid. It has to end before its client.
class Feed {
public:
    explicit Feed(hm_client_feed *feed) : feed_(feed, hm_client_feed_free) {}

    explicit operator bool() const { return feed_ != nullptr; }
    int fd() const { return hm_client_feed_fd(feed_.get()); }

    std::optional<Event> next(uint64_t wait_ms) const {
        hm_client_event *event = hm_client_feed_next(feed_.get(), wait_ms);
        return event == nullptr ? std::nullopt : std::make_optional<Event>(event);
    }

private:
    std::unique_ptr<hm_client_feed, void (*)(hm_client_feed *)> feed_;
};

// A client of the engines of one cluster. If it is false, `error` says why, and each call is invalid.
class Client {
public:
    explicit Client(const hm_client_options &options) {
        std::array<char, 1024> error{};
        client_.reset(hm_client_new(&options, error.data(), error.size()));
        error_ = error.data();
    }

    explicit operator bool() const { return client_ != nullptr; }
    const std::string &error() const { return error_; }
    hm_client *handle() const { return client_.get(); }

    Answer call(const std::string &function, const std::string &key, std::string_view input,
                uint64_t deadline_ms = 0) const {
        const hm_client_request request{text(function), text(key), input.data(), input.size(), deadline_ms, 0};
        return Answer(hm_client_call(handle(), &request));
    }

    [[nodiscard]] int32_t submit(uint64_t tag, const std::string &function, const std::string &key,
                                 std::string_view input, uint64_t deadline_ms = 0) const {
        const hm_client_request request{text(function), text(key), input.data(), input.size(), deadline_ms, tag};
        return hm_client_submit(handle(), &request);
    }

    int fd() const { return hm_client_fd(handle()); }

    std::optional<Answer> next() const {
        hm_client_answer *answer = hm_client_next(handle());
        return answer == nullptr ? std::nullopt : std::make_optional<Answer>(answer);
    }

    Feed changes(const hm_client_feed_request &request) const { return Feed(hm_client_changes(handle(), &request)); }

private:
    // A NUL would cut a key, so that two calls become one. Such a text is invalid.
    static const char *text(const std::string &text) {
        return text.find('\0') == std::string::npos ? text.c_str() : nullptr;
    }

    std::unique_ptr<hm_client, void (*)(hm_client *)> client_{nullptr, hm_client_free};
    std::string error_;
};

} // namespace halfmoon

#endif

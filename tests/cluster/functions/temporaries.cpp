// Natural lines of C++ with temporaries, in a program with a thread of its own and large thread-local data.
// NOLINTBEGIN
#include <algorithm>
#include <thread>

#include <halfmoon.hpp>

using halfmoon::Bytes, halfmoon::Ctx, halfmoon::Status;

struct Zone {
    uint64_t cells[1 << 19];
};

static Status fill(Ctx &ctx, Bytes) {
    for (uint64_t number = 1; number <= 3; number++) {
        auto draft = ctx.draft<Zone>(1);
        HALFMOON_TRY(draft);
        std::fill_n(draft->data()->cells, 1 << 19, number);
        HALFMOON_TRY(ctx.write_draft("t", std::to_string(number), *std::move(draft)));
        HALFMOON_TRY(ctx.write("t", "small " + std::to_string(number), Bytes::of(number)));
    }
    return {};
}

static Status hold(Ctx &ctx, Bytes) {
    std::vector<const uint64_t *> all = {&ctx.read("t", "1")->view<Zone>()->cells[9]};
    const Bytes second = *ctx.read("t", "2");
    all.push_back(&second.view<Zone>()->cells[9]);
    all.push_back(&(*ctx.read("t", "3")->views<uint64_t>())[9]);

    std::vector<Bytes> keys;
    for (const int number : {1, 2}) {
        keys.push_back("small " + std::to_string(number) + std::string(99, ' ').substr(99));
    }
    all.push_back((*ctx.read_many("t", keys))[0].view<uint64_t>());
    all.push_back(ctx.read_many("t", keys)->back().view<uint64_t>());
    for (const uint64_t number : {6, 7, 8}) {
        all.push_back(Bytes::of(number + 1).view<uint64_t>());
    }

    std::string text;
    for (const uint64_t *number : all) {
        text += " " + std::to_string(*number);
    }
    return ctx.reply(text.substr(1));
}

// Reads more than a function keeps. With an input, it then uses a value that is no longer kept.
static Status many(Ctx &ctx, Bytes input) {
    std::vector<const Zone *> zones;
    uint64_t sum = 0;
    for (int round = 0; round < 30; round++) {
        zones.push_back(ctx.read("t", std::to_string(1 + round % 3))->view<Zone>());
        sum += zones.back()->cells[0];
    }
    return ctx.reply(std::to_string(input.size() > 0 ? zones[6]->cells[0] : sum));
}

static int price_of(size_t item) { return std::vector<int>().at(item); }

static thread_local volatile char scratch[8 << 20];

// Takes most of its stack, and then lets another thread do so.
static Status deep(Ctx &ctx, Bytes input) {
    volatile char page[7 << 20];
    for (size_t at = sizeof page; at > 0; at -= 4096) {
        page[at - 1] = scratch[0];
    }
    HALFMOON_TRY(input.size() > 0 ? Status(ctx.call("deep", "")) : Status());
    return ctx.reply("deep");
}

int main() {
    std::thread for_ever([] { std::this_thread::sleep_for(std::chrono::hours(1)); });
    const hm_options once{0, 1, 0, false};
    halfmoon::App app;
    app.transactional_table("t").function("fill", fill).function("hold", hold, once).function("many", many, once);
    app.function("throws", [](Ctx &ctx, Bytes) { return ctx.reply(std::to_string(price_of(7))); }, once);
    return app.thread_safe(true).function("deep", deep, once).serve();
}
// NOLINTEND

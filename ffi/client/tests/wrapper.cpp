// Uses the wrapper against a cluster whose function `count` counts the calls with each input. Its arguments
// are the engines, a token and an authority. It prints a line while calls are under way, and goes on at the end
// of its standard input. Meanwhile, the test kills the first engine.
#include <halfmoon_client.hpp>

#include <csignal>
#include <cstdio>
#include <cstdlib>
#include <filesystem>
#include <poll.h>
#include <set>
#include <sys/wait.h>
#include <unistd.h>

#define CHECK(it) \
    if (!(it)) { \
        (void)std::fprintf(stderr, "line %d: %s\n", __LINE__, #it); \
        std::abort(); \
    }

constexpr uint64_t CALLS = 400;
constexpr uint64_t COUNTERS = 50;

static int sockets() {
    int count = 0;
    std::error_code ignored;
    for (const auto &file : std::filesystem::directory_iterator("/proc/self/fd")) {
        count += file.is_socket(ignored) ? 1 : 0;
    }
    return count;
}

static void calls_that_wait(const halfmoon::Client &client, hm_client_options options) {
    const auto first = client.call("count", "first", "alone");
    CHECK(first && first.data() == "1" && first.id().size() == 32 && first.message().empty());
    CHECK(client.call("count", "first", "alone").data() == "1");
    CHECK(client.call("count", "first", "other").code() == "key_reused");
    CHECK(client.call("count", std::string("first\0", 6), "").status() == HM_CLIENT_INVALID);
    CHECK(client.call("count", "long", std::string(9 << 20, 'x')).code() == "too_large");
    const auto failed = client.call("order", "first", "");
    CHECK(failed.status() == HM_CLIENT_ERROR && failed.message() == "this version takes no orders");

    options.token = nullptr;
    CHECK(halfmoon::Client(options).call("count", "k", "").code() == "unauthorized");
    options.ca_file = "/none";
    const halfmoon::Client wrong(options);
    CHECK(!wrong && wrong.error().find("/none") != std::string::npos && !wrong.call("count", "k", ""));
}

static void signals_and_forks(const halfmoon::Client &client) {
    // If the client's thread took this signal, it would end the program.
    sigset_t signals;
    int taken = 0;
    CHECK(sigemptyset(&signals) == 0 && sigaddset(&signals, SIGUSR1) == 0);
    CHECK(pthread_sigmask(SIG_BLOCK, &signals, nullptr) == 0 && kill(getpid(), SIGUSR1) == 0);
    CHECK(sigwait(&signals, &taken) == 0);

    const pid_t child = fork();
    if (child == 0) {
        const int32_t status = client.submit(0, "count", "child", "");
        hm_client_free(client.handle());
        _exit(status == HM_CLIENT_INVALID ? 0 : 1);
    }
    int status = 1;
    CHECK(waitpid(child, &status, 0) == child && status == 0);
}

static void calls_from_a_loop(const halfmoon::Client &client) {
    const int sockets_before = sockets();
    // Each counter gives each of its counts once.
    std::set<std::pair<uint64_t, uint64_t>> counts;
    for (uint64_t next = 0; counts.size() < CALLS;) {
        while (next < CALLS && client.submit(next, "count", std::to_string(next),
                                             std::to_string(next % COUNTERS)) == HM_CLIENT_OK) {
            next += 1;
        }
        pollfd ready{client.fd(), POLLIN, 0};
        CHECK(poll(&ready, 1, -1) == 1);
        while (const auto answer = client.next()) {
            CHECK(*answer);
            const uint64_t count = std::strtoull(std::string(answer->data()).c_str(), nullptr, 10);
            CHECK(count <= CALLS / COUNTERS && counts.emplace(answer->tag() % COUNTERS, count).second);
            if (counts.size() == 1) {
                // An engine that is slow for some seconds gets a further connection.
                CHECK(sockets() < sockets_before + 10);
                CHECK(std::puts("under way") >= 0 && std::fflush(stdout) == 0 && std::getchar() == EOF);
            }
        }
    }
}

int main(int count, char **arguments) { // NOLINT(bugprone-exception-escape)
    CHECK(count == 4);
    hm_client_options options{};
    options.servers = arguments[1];
    options.token = arguments[2];
    options.ca_file = arguments[3];
    options.calls_max = CALLS / 2;
    const halfmoon::Client client(options);
    CHECK(client && client.error().empty());

    calls_that_wait(client, options);
    signals_and_forks(client);
    calls_from_a_loop(client);
}

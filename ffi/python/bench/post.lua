-- For wrk: each request counts one of 10,000 pages, and has an idempotency key of its own.
local run, sent

function init(arguments)
  run, sent = arguments[1], 0
end

function request()
  sent = sent + 1
  local headers = { ["content-type"] = "application/json", ["idempotency-key"] = run .. "-" .. sent }
  return wrk.format("POST", nil, headers, '{"page": "' .. math.random(10000) .. '"}')
end

function done(summary, latency)
  local errors = summary.errors
  local failed = errors.status + errors.timeout + errors.connect + errors.read + errors.write
  print(summary.requests / summary.duration * 1e6, failed)
  -- Each latency in microseconds, with the number of its calls.
  for index = 1, #latency do
    io.write(string.format("%d:%d ", latency(index)))
  end
  print()
end

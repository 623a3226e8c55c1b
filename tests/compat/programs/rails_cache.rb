# The cache store of Rails while leaders come and go: `rails_cache.rb HOST:PORT...`, with the addresses of Sentinels.
#
# Each round uses the cache in every way, and checks what it returns. The store reports errors of the connection to a handler and works as if
# the cache were empty. A round with such an error does not count.
#
# For each line on standard input, the store must finish three more rounds. Then the program prints the errors since the last line. It ends
# when standard input does.

require "active_support"
require "active_support/core_ext/integer/time"
require "active_support/cache/redis_cache_store"

ROUNDS = 3
# Seconds until the store must have finished its rounds.
LIMIT = 60
PACE = 0.01

sentinels = ARGV.map do |address|
  host, port = address.split(":")
  { host: host, port: Integer(port) }
end
errors = Hash.new(0)
cache = ActiveSupport::Cache::RedisCacheStore.new(
  url: "redis://mymaster", sentinels: sentinels, role: :master,
  connect_timeout: 1, read_timeout: 2, write_timeout: 2, namespace: "rails",
  error_handler: ->(exception:, **) { errors[exception.class.name] += 1 }
)

def now = Process.clock_gettime(Process::CLOCK_MONOTONIC)

# Each check is a value that the store returned, and the expected one.
def checks(cache, round)
  pages = (0...10).to_h { |n| ["page:#{round}:#{n}", { "round" => round, "text" => "x" * 500 * n }] }
  cache.write_multi(pages, expires_in: 1.minute)
  yield "read_multi", cache.read_multi(*pages.keys), pages
  yield "fetch of a present page", cache.fetch(pages.keys.first) { "computed" }, pages.values.first
  yield "fetch of a missing page", cache.fetch("new:#{round}", expires_in: 1.minute) { round }, round
  yield "write of a present page", cache.write("new:#{round}", "other", unless_exist: true), false
  yield "increment", cache.increment("counter:#{round}", 5, expires_in: 1.minute), 5
  yield "decrement", cache.decrement("counter:#{round}", 2), 3
  cache.delete("new:#{round}")
  yield "a deleted page", cache.exist?("new:#{round}"), false
  cache.delete_matched("page:#{round}:*")
  yield "read_multi of deleted pages", cache.read_multi(*pages.keys), {}
end

rounds, step = 0, "start"
while step
  before, began = rounds, now
  until rounds == before + ROUNDS
    abort "#{step}: after #{LIMIT} s, the cache does not work: #{errors}" if now > began + LIMIT
    seen = errors.values.sum
    begin
      checks(cache, now.to_s) do |what, found, expected|
        abort "#{what}: #{found.inspect}, not #{expected.inspect}" if found != expected && errors.values.sum == seen
      end
    rescue Redis::BaseError => error
      # Only `delete_matched` raises them.
      errors[error.class.name] += 1
    end
    rounds += 1 if errors.values.sum == seen
    sleep PACE
  end
  puts "#{step}: #{(now - began).round(1)} s; errors: #{errors.empty? ? "none" : errors}"
  $stdout.flush
  errors.clear
  step = $stdin.gets&.strip
end
puts "#{rounds} rounds: ok"

# Sidekiq with two queues, so that its BRPOP spans slots. `job.py` describes the protocol.

require "sidekiq"
require "sidekiq/api"

class Job
  include Sidekiq::Worker

  def perform(name)
    File.write(ENV.fetch("RAN"), "#{name}\n", mode: "a")
    sleep 0.02 while File.exist?("#{ENV.fetch("RAN")}.#{name}")
  end
end

# The worker loads this file for the class alone.
return if Sidekiq.server?

exec("sidekiq", "-r", File.expand_path(__FILE__), "-c", "2", "-q", "default", "-q", "low") if ARGV == ["worker"]

$stdout.sync = true
queues = %w[default low].cycle
sent = $stdin.each_line(chomp: true).count do |name|
  Job.set(queue: queues.next).perform_async(name)
  puts "sent #{name}"
  true
end
# The worker's heartbeat updates this counter.
sleep 0.1 until Sidekiq::Stats.new.processed == sent

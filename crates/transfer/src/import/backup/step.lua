-- Runs a step once. KEYS[1] is its ticket; ARGV: step, the ticket's TTL, then the writes.
local ticket, step = KEYS[1], tonumber(ARGV[1])
local last, outcomes = string.match(redis.call('GET', ticket) or '', '^(%d+):(.*)$')
local LOST = '!a temporary key of the import was flushed, evicted or deleted'
if not last then return LOST end
if step <= tonumber(last) then return outcomes end
-- A step that failed has left its outcomes so far, and the position of the rejected command.
local earlier, resume = string.match(outcomes, '^(%l*)@(%d+)$')
resume = tonumber(resume) or 0
-- A full shard refuses the first write of a script, so this one comes before anything changes.
redis.call('SET', ticket, last .. ':', 'KEEPTTL')
local time = redis.call('TIME')
local now, at = time[1] * 1000 + math.floor(time[2] / 1000), 3
outcomes = earlier or ''
while at <= #ARGV do
  local condition, key, expires, commands = unpack(ARGV, at, at + 3)
  local count, outcome = redis.pcall('EXISTS', key), 'w'
  local exists = count == 1
  at = at + 4
  local has_begun = at < resume
  if not exists and count ~= 0 then
    -- The key's slot has migrated away from the ticket's shard, or the other way round.
    outcome = string.find(count.err, 'non local key') and 'm' or '!' .. count.err
  elseif expires ~= '' and tonumber(expires) <= now then outcome = 'e'
  elseif exists and condition == 'missing' and not has_begun then outcome = 'k'
  elseif not exists and condition == 'present' then outcome = LOST end
  for _ = 1, tonumber(commands) do
    local stop = at + ARGV[at]
    local reply = outcome == 'w' and at >= resume and redis.pcall(unpack(ARGV, at + 1, stop))
    -- Rules are verified at the end of the import.
    if type(reply) == 'table' and reply.err and ARGV[at + 1] ~= 'TS.CREATERULE' then
      redis.call('SET', ticket, last .. ':' .. outcomes .. '@' .. at, 'PX', ARGV[2])
      return outcomes .. '!' .. reply.err
    end
    at = stop + 1
  end
  if at > resume then
    outcomes = outcomes .. outcome
    if #outcome > 1 then break end
  end
end
redis.call('SET', ticket, step .. ':' .. outcomes, 'PX', ARGV[2])
return outcomes

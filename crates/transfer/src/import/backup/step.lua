-- Runs a step once. KEYS[1] is its ticket; ARGV: step, the ticket's TTL, then the writes.
local argv, try = ARGV, redis.pcall
local ticket, step = KEYS[1], tonumber(argv[1])
local last, outcomes = string.match(redis.call('GET', ticket) or '', '^(%d+):(.*)$')
local LOST = '!a temporary key of the import was flushed, evicted or deleted'
if not last then return LOST end
if step <= tonumber(last) then return outcomes end
-- A step that failed has left its outcomes so far, and the position of the rejected command.
local earlier, resume = string.match(outcomes, '^(%l*)@(%d+)$')
resume = tonumber(resume) or 0
-- A full shard refuses the first write of a script, so this one comes before anything changes.
local admission = try('SET', ticket, last .. ':', 'KEEPTTL')
if admission.err then return '!' .. admission.err end
local time = redis.call('TIME')
local now, at = time[1] * 1000 + math.floor(time[2] / 1000), 3
outcomes = earlier or ''
-- The key's slot has migrated away from the ticket's shard, or the other way round.
local function has_moved(reply) return string.find(reply.err, 'non local key') end
local function suspend(reply)
  redis.call('SET', ticket, last .. ':' .. outcomes .. '@' .. at, 'PX', argv[2])
  return outcomes .. '!' .. reply.err
end
local function set(key, value, expires, ...)
  if expires == '' then return try('SET', key, value, ...) end
  return try('SET', key, value, 'PXAT', expires, ...)
end
while argv[at] do
  -- The content is a string, or the number of the commands that follow.
  local mode, key, expires, content = argv[at], argv[at + 1], argv[at + 2], argv[at + 3]
  local outcome = expires ~= '' and tonumber(expires) <= now and 'e' or 'w'
  if mode == 'add' or mode == 'set' then
    if outcome == 'w' and at >= resume then
      local reply
      if mode == 'add' then reply = set(key, content, expires, 'NX') else reply = set(key, content, expires) end
      if not reply then outcome = 'k'
      elseif reply.err then
        if not has_moved(reply) then return suspend(reply) end
        outcome = 'm'
      end
    end
    at = at + 4
  else
    at = at + 4
    if outcome == 'w' then
      local count, has_begun = try('EXISTS', key), at < resume
      if count ~= 0 and count ~= 1 then outcome = has_moved(count) and 'm' or '!' .. count.err
      elseif count == 1 and mode == 'missing' and not has_begun then outcome = 'k'
      elseif count == 0 and mode == 'present' then outcome = LOST end
    end
    for _ = 1, tonumber(content) do
      local stop = at + argv[at]
      local reply = outcome == 'w' and at >= resume and try(unpack(argv, at + 1, stop))
      -- Rules are verified at the end of the import.
      if type(reply) == 'table' and reply.err and argv[at + 1] ~= 'TS.CREATERULE' then return suspend(reply) end
      at = stop + 1
    end
  end
  if at > resume then
    outcomes = outcomes .. outcome
    if #outcome > 1 then break end
  end
end
redis.call('SET', ticket, step .. ':' .. outcomes, 'PX', argv[2])
return outcomes

-- Runs a batch if it is the next one of the importer that owns the shard, and records the position behind it.
-- ARGV: owner, source, stream, sequence, position, db; then each command, after the number of its words.
local marker, stream, sequence = KEYS[1], ARGV[3], tonumber(ARGV[4])
local state = redis.call('HMGET', marker, 'owner', 'failure', 'sequence:' .. stream, 'failed-batch', 'failed-at', 'failed-db')
if state[1] ~= ARGV[1] then
  return redis.error_reply('IMPORTLOST another importer has taken over, or the key ' .. marker .. ' was removed')
end
-- Only the batch that failed can continue, at the command that was rejected.
local batch = ARGV[1] .. ' ' .. stream .. ' ' .. ARGV[4]
local continues = state[2] and state[4] == batch
if state[2] and not continues then
  return redis.error_reply('IMPORTFAILED ' .. state[2])
end
local last = tonumber(state[3])
if sequence <= last and not continues then
  return 0
end
if sequence > last + 1 then
  return redis.error_reply('IMPORTGAP an earlier batch has not run')
end
-- A full shard refuses the first write of a script, so this one comes before anything changes.
if not continues then
  redis.call('HSET', marker, 'owner', ARGV[1])
end
-- The pseudo-command PURGE deletes the keys that match a pattern.
local function purge(_, pattern)
  for _, key in ipairs(redis.call('KEYS', pattern)) do
    if key ~= marker then
      redis.call('UNLINK', key)
    end
  end
end
local words, try, unpack, type = ARGV, redis.pcall, unpack, type
local at, count, failure, db = 7, #words, nil, '0'
if continues then
  at, db = tonumber(state[5]), state[6]
  redis.call('HDEL', marker, 'failed-batch', 'failed-at', 'failed-db')
  if db ~= '0' then
    redis.call('SELECT', db)
  end
end
while at <= count do
  local stop = at + words[at]
  local name = words[at + 1]
  if name == 'SELECT' then
    db = words[stop]
  elseif name == 'SWAPDB' then
    -- The marker must not travel with its database.
    redis.call('SELECT', 0)
    redis.call('DEL', marker)
    redis.call('SELECT', db)
  end
  local run = name == 'PURGE' and purge or try
  local reply = run(unpack(words, at + 1, stop))
  -- RedisBloom also propagates the writes that a full filter has rejected.
  if type(reply) == 'table' and reply.err and reply.err ~= 'ERR non scaling filter is full' then
    failure = name .. ' ' .. string.gsub(string.sub(words[at + 2] or '', 1, 80), '[^ -~]', '?') .. ': ' .. reply.err
    break
  end
  at = stop + 1
end
if db ~= '0' then
  redis.call('SELECT', 0)
end
-- All fields are written, because the batch may have flushed the shard.
redis.call('HSET', marker, 'owner', ARGV[1], 'source', ARGV[2],
  'sequence:' .. stream, ARGV[4], 'position:' .. stream, ARGV[5], 'db:' .. stream, ARGV[6])
if failure then
  redis.call('HSET', marker, 'failure', failure, 'failed-batch', batch, 'failed-at', at, 'failed-db', db)
  return redis.error_reply('IMPORTFAILED ' .. failure)
end
if continues then
  redis.call('HDEL', marker, 'failure')
end
return 1

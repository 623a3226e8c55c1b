// Counts visits with StackExchange.Redis, with the settings of docs/develop/dotnet.md. CI does not build this program.
//
//     kvorum dev --proxy-port 0 &
//     kvorum proxy --seeds 127.0.0.1 &
//     dotnet new console --output visits && cp Program.cs visits && cd visits
//     dotnet add package StackExchange.Redis && dotnet run
//
// All requests of a multiplexer form one pipeline. In database 1, which is pinned to one shard, its order costs nothing.

using StackExchange.Redis;

// Without this, a burst of synchronous calls starves the thread pool, and calls time out although the server has answered.
ThreadPool.SetMinThreads(workerThreads: 200, completionPortThreads: 200);

// The proxy or an endpoint. The timeout below exceeds failover-hold-ms, so a failover only delays a call.
string address = args.Length > 0 ? args[0] : "127.0.0.1:6379";

// One multiplexer serves the whole application. One for each request is a leak.
using ConnectionMultiplexer redis = await ConnectionMultiplexer.ConnectAsync(
    $"{address},defaultDatabase=1,name=visits,abortConnect=false,syncTimeout=10000");
IDatabase database = redis.GetDatabase();

while (true)
{
    try
    {
        Console.WriteLine($"visit {await database.StringIncrementAsync("visits")}");
    }
    catch (Exception error) when (error is RedisException or RedisTimeoutException)
    {
        // After a timeout, a lost connection or UNKNOWN, the visit may have been counted. A retry could count it twice.
        Console.WriteLine($"outcome unknown: {error.Message}");
    }
    await Task.Delay(TimeSpan.FromMilliseconds(200));
}

using System;
using System.Collections.Generic;
using System.Linq;

namespace Kvorum
{
    /// <summary>Runs Kvorum's proxy as a child process, for as long as the application runs.</summary>
    public static class KvorumProxy
    {
        private static readonly object Gate = new object();
        private static KeyValuePair<string, string>[] overrides = Array.Empty<KeyValuePair<string, string>>();
        private static string connectionString;

        /// <summary>
        /// Receives the log lines of the proxy and of this library. By default they go to standard error, and on
        /// .NET Framework to <c>System.Diagnostics.Trace</c>. While it blocks, the proxy can stall.
        /// </summary>
#if NETFRAMEWORK
        public static Action<string> Log { get; set; } = line => System.Diagnostics.Trace.TraceInformation(line);
#else
        public static Action<string> Log { get; set; } = line => Console.Error.WriteLine(line);
#endif

        /// <summary>
        /// Starts the proxy at the first call, and returns the connection string for StackExchange.Redis. The string
        /// stays valid for the life of the application. The cluster need not be reachable yet.
        /// </summary>
        /// <exception cref="KvorumProxyException">The proxy cannot start. The next call tries again.</exception>
        public static string ConnectionString()
        {
            lock (Gate)
            {
                if (connectionString == null)
                {
                    Settings settings = new Settings(overrides);
                    connectionString = Supervisor.Start(settings).Address + settings.ClientOptions;
                }
                return connectionString;
            }
        }

        /// <summary>
        /// Overrides the settings of the environment, for example with <c>builder.Configuration.AsEnumerable()</c>.
        /// Only the names that begin with <c>KVORUM_</c> are used.
        /// </summary>
        /// <exception cref="InvalidOperationException">The proxy has already started.</exception>
        public static void Configure(IEnumerable<KeyValuePair<string, string>> settings)
        {
            lock (Gate)
            {
                if (connectionString != null)
                {
                    throw new InvalidOperationException("Call Configure before the first ConnectionString.");
                }
                overrides = settings.ToArray();
            }
        }

        internal static void Report(string line)
        {
            try
            {
                Log?.Invoke(line);
            }
            catch (Exception)
            {
                // On the library's threads, the exception of a disposed logger would end the application.
            }
        }
    }
}

using System;
using System.Collections;
using System.Collections.Generic;
using System.Linq;

namespace Kvorum
{
    /// <summary>
    /// The application's settings that begin with KVORUM_. Those given in code override the environment, which
    /// overrides the appSettings of .NET Framework. An empty value counts as unset.
    /// </summary>
    internal sealed class Settings
    {
        private const string Password = "KVORUM_CLIENT_PASSWORD";
        private const string Options = "KVORUM_CLIENT_OPTIONS";

        // The timeout must exceed the time for which the proxy holds a request during a failover.
        private const string DefaultOptions = ",abortConnect=false,syncTimeout=10000";

        private readonly Dictionary<string, string> values = new Dictionary<string, string>();

        internal Settings(IEnumerable<KeyValuePair<string, string>> overrides)
        {
#if NETFRAMEWORK
            System.Collections.Specialized.NameValueCollection file = System.Configuration.ConfigurationManager.AppSettings;
            foreach (string name in file.AllKeys)
            {
                Add(name, file[name]);
            }
#endif
            foreach (DictionaryEntry variable in Environment.GetEnvironmentVariables())
            {
                Add((string)variable.Key, (string)variable.Value);
            }
            foreach (KeyValuePair<string, string> setting in overrides)
            {
                Add(setting.Key, setting.Value);
            }
            if (Get("KVORUM_PROXY_SEEDS") == null)
            {
                throw new KvorumProxyException("set KVORUM_PROXY_SEEDS to the addresses of the servers, such as db1,db2,db3");
            }
            ClientOptions = DefaultOptions + CheckedOptions() + CheckedPassword();
            Port = CheckedPort();
        }

        /// <summary>What follows the address in the connection string.</summary>
        internal string ClientOptions { get; }

        /// <summary>The port to listen on; 0 for a free one.</summary>
        internal int Port { get; }

        /// <summary>The path of the proxy's executable; null for the one of the package.</summary>
        internal string Executable => Get("KVORUM_EXECUTABLE");

        /// <summary>The environment variables that configure the proxy.</summary>
        internal IEnumerable<KeyValuePair<string, string>> OfProxy =>
            values.Where(setting => setting.Key.StartsWith("KVORUM_PROXY_", StringComparison.Ordinal));

        private void Add(string name, string value)
        {
            if (!string.IsNullOrEmpty(value) && name != null && name.StartsWith("KVORUM_", StringComparison.OrdinalIgnoreCase))
            {
                values[name.ToUpperInvariant()] = value;
            }
        }

        private string Get(string name) => values.TryGetValue(name, out string value) ? value : null;

        private string CheckedOptions()
        {
            string[] options = (Get(Options) ?? "").Split(',').Where(option => option.Trim() != "").ToArray();
            // The client would take it for a second address, and send the password there.
            if (options.Any(option => !option.Contains("=")))
            {
                throw new KvorumProxyException(Options + " must contain only options of the form name=value, and no address");
            }
            return string.Concat(options.Select(option => "," + option));
        }

        private string CheckedPassword()
        {
            string password = Get(Password);
            if (password == null)
            {
                return "";
            }
            if (password.Contains(",") || password != password.Trim())
            {
                throw new KvorumProxyException(
                    Password + " contains a comma, or begins or ends with white space, which a connection string cannot express");
            }
            return ",password=" + password;
        }

        private int CheckedPort()
        {
            string text = Get("KVORUM_PROXY_PORT");
            // Kubernetes sets this variable for a Service named kvorum-proxy.
            if (text == null || text.StartsWith("tcp://", StringComparison.Ordinal))
            {
                return 0;
            }
            if (!ushort.TryParse(text, out ushort port))
            {
                throw new KvorumProxyException("KVORUM_PROXY_PORT must be a number up to 65535");
            }
            return port;
        }
    }
}

#if NETFRAMEWORK
using System;
using System.Diagnostics;
using System.Globalization;
using System.IO;
using System.Text.RegularExpressions;

namespace Kvorum.Tests
{
    /// <summary>What only .NET Framework has.</summary>
    public static class OnFramework
    {
        public static void ASiteUsesItsAppSettingsAndItsBinFolderAndEndsWithItsDomain()
        {
            string site = Path.Combine(Path.GetTempPath(), "kvorum site " + Guid.NewGuid());
            Directory.CreateDirectory(Path.Combine(site, "bin"));
            foreach (string file in Directory.GetFiles(AppDomain.CurrentDomain.BaseDirectory))
            {
                File.Copy(file, Path.Combine(site, "bin", Path.GetFileName(file)));
            }
            string config = Path.Combine(site, "web.config");
            File.WriteAllText(config, $@"<configuration><appSettings>
                <add key='KVORUM_PROXY_SEEDS' value='{WithoutCluster.Seed}' />
                <add key='KVORUM_CLIENT_PASSWORD' value='s3cret' />
                </appSettings></configuration>");
            AppDomainSetup setup = new AppDomainSetup { ApplicationBase = site, PrivateBinPath = "bin", ConfigurationFile = config };
            AppDomain domain = AppDomain.CreateDomain("site", null, setup);
            domain.DoCallBack(StartProxy);
            Check.Contains((string)domain.GetData("connection"), ",password=s3cret");
            Process child = Process.GetProcessById(int.Parse((string)domain.GetData("pid"), CultureInfo.InvariantCulture));
            AppDomain.Unload(domain);
            Check.Eventually(() => child.HasExited, "the child has exited");
            Directory.Delete(site, true);
        }

        private static void StartProxy()
        {
            AppDomain domain = AppDomain.CurrentDomain;
            Trace.Listeners.Add(new PidListener());
            domain.SetData("connection", KvorumProxy.ConnectionString());
            Check.Eventually(() => domain.GetData("pid") != null, "the log names the child");
        }

        private sealed class PidListener : TraceListener
        {
            public override void Write(string message) => WriteLine(message);

            public override void WriteLine(string message)
            {
                Match started = Regex.Match(message, @"proxy started .*pid=(\d+)");
                if (started.Success)
                {
                    AppDomain.CurrentDomain.SetData("pid", started.Groups[1].Value);
                }
            }
        }
    }
}
#endif
